-- Called by: check::partition_publications. Returns the quoted name of each publication that publishes the history of
-- schema $1 under the names of its partitions. pg_publication_tables can list every table, so it is read last.
-- Index: catalogs only. Locks: none.
SELECT quote_ident(p.pubname)
  FROM pg_publication AS p
 WHERE NOT p.pubviaroot AND p.pubinsert
   AND (p.puballtables OR EXISTS (SELECT FROM pg_publication_tables AS t
                                   WHERE t.pubname = p.pubname AND t.schemaname = $1 AND t.tablename = 'history_default'))
 ORDER BY p.pubname
