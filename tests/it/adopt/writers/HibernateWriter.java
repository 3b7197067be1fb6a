import jakarta.persistence.Entity;
import jakarta.persistence.EnumType;
import jakarta.persistence.Enumerated;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.GenerationType;
import jakarta.persistence.Id;
import jakarta.persistence.Lob;
import java.io.IOException;
import java.net.URI;
import java.time.Instant;
import java.util.UUID;
import java.util.concurrent.Executors;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import org.hibernate.Session;
import org.hibernate.SessionFactory;
import org.hibernate.cfg.Configuration;

/** A Hibernate service with its own outbox table. {@code live/orms.rs} describes the arguments and the output. */
public final class HibernateWriter {
    private static final int THREADS = 4;
    private static final String RECORD = """
        WITH changed AS (
          INSERT INTO aggregates VALUES (:aggregate, 1)
          ON CONFLICT (name) DO UPDATE SET version = aggregates.version + 1 RETURNING *
        )
        INSERT INTO ledger SELECT :event, name, version FROM changed RETURNING version""";
    private static final String PAYLOAD = """
        {"event": "%s", "version": %s, "customer": "Zo\u00eb \\"\\\\"}""";

    enum Status { PENDING, SENT, FAILED }

    @Entity(name = "OutboxMessage")
    static class OutboxMessage {
        @Id @GeneratedValue(strategy = GenerationType.IDENTITY) Long id;
        String aggregateType = "order";
        String aggregateId;
        String eventType = "changed";
        @Lob String payload;
        @Enumerated(EnumType.STRING) Status status = Status.PENDING;
        Instant createdAt = Instant.now();
    }

    private HibernateWriter() {}

    private static void write(Session session) {
        var random = ThreadLocalRandom.current();
        var aggregate = "order-" + random.nextInt(10);
        var event = UUID.randomUUID();
        long version = session.createNativeQuery(RECORD, Long.class)
            .setParameter("aggregate", aggregate).setParameter("event", event).getSingleResult();

        var message = new OutboxMessage();
        message.aggregateId = aggregate;
        // An IDENTITY key makes this insert the row at once. The flush then updates every column, including the status.
        session.persist(message);
        message.payload = PAYLOAD.formatted(event, version);
        if (random.nextInt(20) == 0) {
            session.flush();
            session.getTransaction().rollback();
        } else {
            session.getTransaction().commit();
        }
    }

    private static void serve(SessionFactory factory) {
        try (var session = factory.openSession()) {
            var transaction = session.beginTransaction();
            try {
                write(session);
            } finally {
                if (transaction.isActive()) {
                    transaction.rollback();
                }
            }
        } catch (RuntimeException error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    public static void main(String[] args) throws IOException, InterruptedException {
        boolean creates = args[0].equals("create");
        var url = URI.create(args[1]);
        var configuration = new Configuration()
            .addAnnotatedClass(OutboxMessage.class)
            .setProperty("hibernate.connection.url", "jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath())
            .setProperty("hibernate.connection.username", url.getUserInfo())
            .setProperty("hibernate.hbm2ddl.auto", creates ? "create-only" : "validate")
            .setProperty("hibernate.hbm2ddl.halt_on_error", "true");
        try (var factory = configuration.buildSessionFactory()) {
            if (creates) {
                return;
            }
            System.out.println("ready");
            var threads = Executors.newScheduledThreadPool(THREADS);
            for (int i = 0; i < THREADS; i++) {
                threads.scheduleWithFixedDelay(() -> serve(factory), 0, 25, TimeUnit.MILLISECONDS);
            }
            System.in.readAllBytes();
            threads.shutdown();
            threads.awaitTermination(1, TimeUnit.DAYS);
        }
    }
}
