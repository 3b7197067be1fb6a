package shop;

import io.awspring.cloud.sqs.annotation.SqsListener;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.messaging.handler.annotation.Header;

/** A Spring Cloud AWS listener. Arguments: the SQS endpoint and the name of a FIFO queue, without its suffix. */
@EnableAutoConfiguration
public class SpringSqs {
    @SqsListener("${queue}.fifo")
    void placed(OrderPlaced order, @Header("event-id") String id) {
        System.out.println("handled " + order.orderId() + " " + id);
    }

    public static void main(String[] arguments) {
        SpringApplication.run(
                SpringSqs.class,
                "--spring.cloud.aws.endpoint=" + arguments[0],
                "--queue=" + arguments[1],
                "--logging.level.root=warn");
        System.out.println("ready");
    }
}

record OrderPlaced(int orderId) {}
