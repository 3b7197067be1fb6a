"""A Celery worker on RabbitMQ. Arguments: the broker's URL and the exchange."""

import sys

from celery import Celery, signals
from kombu import Exchange, Queue

url, exchange = sys.argv[1:]
app = Celery(broker=url)
app.conf.task_queues = [Queue(f"{exchange}_billing", Exchange(exchange, type="topic"), routing_key="order.placed")]
app.conf.worker_redirect_stdouts = False


@app.task(name="order.placed", bind=True)
def placed(task, order):
    print("handled", order["orderId"], task.request.id, flush=True)


@signals.worker_ready.connect
def ready(**_):
    print("ready", flush=True)


app.worker_main(["--quiet", "worker", "--pool=solo", "--without-mingle", "--without-gossip", f"--hostname={exchange}"])
