"""Writes events with psycopg 3."""

import os

import psycopg
from psycopg.types.json import Json

ENQUEUE = """INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
             VALUES ('order', %s, %s, %s, %s)"""
SCHEDULE = """INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
              VALUES ('order', %s, %s, %s, now() + %s::interval)"""
IMPORT = """INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', event ->> 'order', 'order.imported', event
              FROM json_array_elements(%s) WITH ORDINALITY AS many (event, place) ORDER BY place"""

with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as conn:
    with conn.transaction():  # commits when the block exits
        conn.execute("INSERT INTO orders (id, total_cents) VALUES (17, 4200)")
        placed = {"order": 17, "customer": "Zoë"}
        conn.execute(ENQUEUE, ["17", "order.placed", Json(placed), Json({"tenant": "acme"})])
        conn.execute(SCHEDULE, ["17", "order.review", Json({"order": 17}), "7 days"])

        # Bind one value: statements allow only 65,535 parameters.
        conn.execute(IMPORT, [Json([{"order": n} for n in range(20_000)])])

        # Recover from an invalid event.
        try:
            with conn.transaction():
                conn.execute(ENQUEUE, ["17", "", Json({}), None])
        except psycopg.errors.CheckViolation as error:
            print("refused:", error.diag.constraint_name)  # events_event_type

    try:
        with conn.transaction():  # an exception rolls back the order and the event
            conn.execute("INSERT INTO orders (id, total_cents) VALUES (18, 4200)")
            conn.execute(ENQUEUE, ["18", "order.placed", Json({"order": 18}), None])
            raise RuntimeError("the card was refused")
    except RuntimeError as error:
        print("rolled back:", error)

print("enqueued: order 17")
