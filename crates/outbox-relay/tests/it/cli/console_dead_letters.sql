-- Dead letters for console.cjs: 2,100 whose errors differ only in a number, and one other. The newest has a large payload.
INSERT INTO outbox.dead_letters
SELECT 100 + n, gen_random_uuid(), m, m, m, json_build_array(m, repeat('x', n / 2100 * 100000)), NULL, m,
       json_build_object(m, m), now(), 1, 'failed', CASE n WHEN 0 THEN 'kept' ELSE m || ' ' || n END
  FROM generate_series(0, 2100) AS n, CAST('{markup}' AS text) AS m
