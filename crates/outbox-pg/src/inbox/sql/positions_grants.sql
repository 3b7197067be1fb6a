-- Called by: Positions::grants_sql. Lets relays record positions and gaps, and operators acknowledge gaps.
-- Index: none. Locks: none.
GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.positions TO {relay}, {operator};
GRANT SELECT ON {schema}.positions TO {reader};
