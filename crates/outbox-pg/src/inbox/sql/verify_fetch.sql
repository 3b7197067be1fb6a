-- Called by: Publications::next_page.
-- Index: none. Locks: those of verify_declare.sql.
FETCH 5000 FROM publications
