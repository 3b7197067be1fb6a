-- The keys that a relay of 0.1.2 wrote to Redis for one event, as a script that restores them without their expiry.
redis.call('XADD', 'orders', '1799147693088-0', 'event-id', '00000000-0000-4000-8000-000000000001', 'event-type', 'first', 'aggregate-type', 'order', 'aggregate-id', '7', 'created-at', '2027-01-05T11:14:52.936346Z', 'content-type', 'application/json', 'tenant', '\195\188', 'payload', '{"total": 1.10}')
redis.call('SADD', '{orders}:ids', '', '\000\000\000\000\000\000@\000\128\000\000\000\000\000\000\001')
