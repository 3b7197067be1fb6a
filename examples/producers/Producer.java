// Writes events with JDBC.
import java.sql.*;
import java.util.stream.IntStream;
import org.postgresql.util.PSQLException;

class Producer {
    static final String ENQUEUE = """
        INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
        VALUES ('order', ?, ?, ?::json, ?::json)""";
    static final String SCHEDULE = """
        INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
        VALUES ('order', ?, ?, ?::json, now() + ?::interval)""";
    static final String IMPORT = """
        INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'order', event ->> 'order', 'order.imported', event
          FROM json_array_elements(?::json) WITH ORDINALITY AS many (event, place) ORDER BY place""";

    /** Runs a statement in the connection's open transaction. */
    static void write(Connection conn, String sql, Object... values) throws SQLException {
        try (PreparedStatement statement = conn.prepareStatement(sql)) {
            for (int i = 0; i < values.length; i++) statement.setObject(i + 1, values[i]);
            statement.executeUpdate();
        }
    }

    void main() throws SQLException {
        try (Connection conn = DriverManager.getConnection(System.getenv("JDBC_URL"));
                Statement statement = conn.createStatement()) {
            conn.setAutoCommit(false); // otherwise each statement commits separately
            statement.execute("INSERT INTO orders (id, total_cents) VALUES (17, 4200)");
            String placed = "{\"order\": 17, \"customer\": \"Zoë\"}"; // from a JSON library
            write(conn, ENQUEUE, "17", "order.placed", placed, "{\"tenant\": \"acme\"}");
            write(conn, SCHEDULE, "17", "order.review", "{\"order\": 17}", "7 days");

            // Bind one value: statements allow only 65,535 parameters.
            try (PreparedStatement many = conn.prepareStatement(IMPORT)) {
                many.setString(1, IntStream.range(0, 20000).mapToObj(n -> "{\"order\": " + n + "}").toList().toString());
                many.executeUpdate();
            }

            // Recover from an invalid event.
            Savepoint savepoint = conn.setSavepoint();
            try {
                write(conn, ENQUEUE, "17", "", "{}", null);
            } catch (PSQLException error) {
                conn.rollback(savepoint);
                // events_event_type
                IO.println("refused: " + error.getServerErrorMessage().getConstraint());
            }
            conn.commit();

            statement.execute("INSERT INTO orders (id, total_cents) VALUES (18, 4200)");
            write(conn, ENQUEUE, "18", "order.placed", "{\"order\": 18}", null);
            conn.rollback(); // discards the order and the event
            IO.println("enqueued: order 17");
        }
    }
}
