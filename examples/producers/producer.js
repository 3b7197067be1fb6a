// Writes events with pg.
const { Client } = require("pg");

const ENQUEUE = `INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
                 VALUES ('order', $1, $2, $3, $4)`;
const SCHEDULE = `INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
                  VALUES ('order', $1, $2, $3, now() + $4::interval)`;
const IMPORT = `INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                SELECT 'order', event ->> 'order', 'order.imported', event
                  FROM json_array_elements($1) WITH ORDINALITY AS many (event, place) ORDER BY place`;

// The callback must use this client: pool.query() would run outside the transaction.
async function transaction(client, work) {
  await client.query("BEGIN");
  try {
    await work();
    await client.query("COMMIT");
  } catch (error) {
    await client.query("ROLLBACK");
    throw error;
  }
}

async function main() {
  const client = new Client({ connectionString: process.env.DATABASE_URL });
  await client.connect();

  await transaction(client, async () => {
    await client.query("INSERT INTO orders (id, total_cents) VALUES (17, 4200)");
    const placed = { order: 17, customer: "Zoë" };
    await client.query(ENQUEUE, ["17", "order.placed", placed, { tenant: "acme" }]);
    await client.query(SCHEDULE, ["17", "order.review", { order: 17 }, "7 days"]);

    // Bind one value: statements allow only 65,535 parameters.
    // Pass JSON text, because pg converts JavaScript arrays to SQL arrays.
    const many = Array.from({ length: 20000 }, (_, n) => ({ order: n }));
    await client.query(IMPORT, [JSON.stringify(many)]);

    // Recover from an invalid event.
    await client.query("SAVEPOINT event");
    try {
      await client.query(ENQUEUE, ["17", "", {}, null]);
    } catch (error) {
      await client.query("ROLLBACK TO SAVEPOINT event");
      console.log("refused:", error.constraint); // events_event_type
    }
  });

  await transaction(client, async () => {
    await client.query("INSERT INTO orders (id, total_cents) VALUES (18, 4200)");
    await client.query(ENQUEUE, ["18", "order.placed", { order: 18 }, null]);
    throw new Error("the card was refused"); // discards the order and the event
  }).catch((error) => console.log("rolled back:", error.message));

  console.log("enqueued: order 17");
  await client.end();
}

main();
