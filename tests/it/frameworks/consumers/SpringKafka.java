package shop;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.messaging.handler.annotation.Header;

/** A Spring Kafka listener with JacksonJsonDeserializer. Arguments: the broker's address and the topic. */
@EnableAutoConfiguration
public class SpringKafka {
    @KafkaListener(topics = "${topic}", groupId = "${topic}")
    void placed(OrderPlaced order, @Header("event-id") String id) {
        System.out.println("handled " + order.orderId() + " " + id);
    }

    public static void main(String[] arguments) {
        SpringApplication.run(
                SpringKafka.class,
                "--spring.kafka.bootstrap-servers=" + arguments[0],
                "--topic=" + arguments[1],
                "--spring.kafka.consumer.value-deserializer=org.springframework.kafka.support.serializer.JacksonJsonDeserializer",
                "--spring.kafka.consumer.properties.spring.json.type.mapping=order.placed:shop.OrderPlaced",
                "--spring.kafka.consumer.properties.allow.auto.create.topics=false",
                "--spring.kafka.consumer.auto-offset-reset=earliest",
                "--spring.cloud.aws.sqs.enabled=false",
                "--logging.level.root=warn");
        System.out.println("ready");
    }
}

record OrderPlaced(int orderId) {}
