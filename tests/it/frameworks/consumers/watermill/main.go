// A Watermill CQRS event handler on RabbitMQ. Arguments: the broker's URL and the topic.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
)

type OrderPlaced struct {
	OrderID int `json:"orderId"`
}

func (OrderPlaced) Name() string { return "order.placed" }

func handle(ctx context.Context, event *OrderPlaced) error {
	fmt.Println("handled", event.OrderID, cqrs.OriginalMessageFromCtx(ctx).UUID)
	return nil
}

func main() {
	url, topic := os.Args[1], os.Args[2]
	logger := watermill.NewStdLogger(false, false)
	router := message.NewDefaultRouter(logger)
	processor, err := cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
		GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) {
			return topic, nil
		},
		SubscriberConstructor: func(cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			config := amqp.NewDurablePubSubConfig(url, amqp.GenerateQueueNameTopicNameWithSuffix("billing"))
			return amqp.NewSubscriber(config, logger)
		},
		Marshaler: cqrs.JSONMarshaler{GenerateName: cqrs.NamedStruct(cqrs.FullyQualifiedStructName)},
		Logger:    logger,
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := processor.AddHandlers(cqrs.NewEventHandler("billing", handle)); err != nil {
		log.Fatal(err)
	}
	go func() {
		<-router.Running()
		fmt.Println("ready")
	}()
	log.Fatal(router.Run(context.Background()))
}
