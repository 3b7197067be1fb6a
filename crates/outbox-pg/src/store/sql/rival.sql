-- Called by: Store::renew, for one of many outboxes whose route has another relay. Returns the best rank among the other
-- relays, and whether that relay is older. $1 owner ID. See the module `load`.
-- Relays that share a route renew about once a second. One that is silent for longer may have crashed, and must not be
-- given the outbox.
-- Index: relays_pkey. Locks: AccessShareLock.
SELECT substring(other.condition::text FROM '"rank":([0-9]{1,9})')::integer AS rank,
       (other.started_at, other.id) < (own.started_at, own.id)
  FROM {schema}.relays AS own
  JOIN {schema}.relays AS other
    ON other.route = own.route AND other.config_fingerprint = own.config_fingerprint AND other.id <> own.id
 WHERE own.id = $1 AND other.renewed_at >= clock_timestamp() - interval '3 seconds'
   AND strpos(other.condition::text, '"rank":') > 0
 ORDER BY rank, other.started_at, other.id
 LIMIT 1
