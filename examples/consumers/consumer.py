"""Bills each order once, from a RabbitMQ queue. DATABASE_URL, AMQP_URL and QUEUE name the servers and the queue."""

import json
import os
import sys
import uuid

import pika
import psycopg

ACCEPT = "INSERT INTO inbox.processed_events (consumer, event_id) VALUES ('billing', %s) ON CONFLICT DO NOTHING"


def consume(database_url: str, amqp_url: str, queue: str) -> None:
    with psycopg.connect(database_url, autocommit=True) as conn:
        channel = pika.BlockingConnection(pika.URLParameters(amqp_url)).channel()
        channel.basic_qos(prefetch_count=100)
        # A second consumer could reorder an aggregate's events.
        for method, properties, body in channel.consume(queue, exclusive=True):
            try:
                event_id, order = uuid.UUID(properties.headers["event-id"]), json.loads(body)
                invoice = [int(order["order"]), int(order["total_cents"])]
            except (KeyError, TypeError, ValueError) as error:
                print(f"rejecting an undecodable message: {type(error).__name__}", file=sys.stderr)
                channel.basic_reject(method.delivery_tag, requeue=False)  # to the queue's dead letter exchange
                continue
            with conn.transaction():  # an error ends the program, and the broker redelivers
                if conn.execute(ACCEPT, [event_id]).rowcount == 1:
                    conn.execute("INSERT INTO invoices (order_id, cents) VALUES (%s, %s)", invoice)
            channel.basic_ack(method.delivery_tag)  # after the commit, including for duplicates


consume(os.environ["DATABASE_URL"], os.environ["AMQP_URL"], os.environ["QUEUE"])
