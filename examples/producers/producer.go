// Writes events with database/sql and lib/pq.
package main

import (
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"

	"github.com/lib/pq"
)

const enqueue = `INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
                 VALUES ('order', $1, $2, $3, $4)`
const schedule = `INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
                  VALUES ('order', $1, $2, $3, now() + $4::interval)`

// pay writes an order and its events atomically.
func pay(db *sql.DB) error {
	tx, err := db.Begin()
	if err != nil {
		return err
	}
	defer tx.Rollback() // a no-op after Commit

	if _, err = tx.Exec(`INSERT INTO orders (id, total_cents) VALUES (17, 4200)`); err != nil {
		return err
	}
	placed := `{"order": 17, "customer": "Zoë"}` // from json.Marshal, as a string
	if _, err = tx.Exec(enqueue, "17", "order.placed", placed, `{"tenant": "acme"}`); err != nil {
		return err
	}
	if _, err = tx.Exec(schedule, "17", "order.review", `{"order": 17}`, "7 days"); err != nil {
		return err
	}

	// Recover from an invalid event.
	if _, err = tx.Exec(`SAVEPOINT event`); err != nil {
		return err
	}
	_, err = tx.Exec(enqueue, "17", "", `{}`, nil)
	if refused, ok := errors.AsType[*pq.Error](err); ok {
		fmt.Println("refused:", refused.Constraint) // events_event_type
		if _, err = tx.Exec(`ROLLBACK TO SAVEPOINT event`); err != nil {
			return err
		}
	}
	return tx.Commit()
}

func main() {
	db, err := sql.Open("postgres", os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	if err = pay(db); err != nil {
		log.Fatal(err)
	}
}
