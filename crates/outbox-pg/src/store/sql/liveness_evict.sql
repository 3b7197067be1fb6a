-- Called by: CrashDetector::check, after liveness_check.sql. $1 relays as "id/renewal time".
-- Has the effect of lease expiry. A relay that has renewed since, or is renewing now, keeps its row.
-- Index: relays_pkey. Locks: the rows, never waiting.
DELETE FROM {schema}.relays
 WHERE id IN (SELECT id FROM {schema}.relays
               WHERE id::text || '/' || extract(epoch FROM renewed_at)::text = ANY ($1::text[])
                 FOR UPDATE SKIP LOCKED)
RETURNING route, name
