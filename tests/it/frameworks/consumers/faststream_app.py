"""A FastStream subscriber on NATS JetStream. Arguments: the broker's URL and the first token of the subject."""

import asyncio
import sys

from faststream import FastStream
from faststream.nats import JStream, NatsBroker, NatsMessage

url, prefix = sys.argv[1:]
broker = NatsBroker(url)
app = FastStream(broker)
stream = JStream(
    prefix.upper(), subjects=[f"{prefix}.>"], max_age=7 * 86400, max_bytes=2**30, discard="new", duplicate_window=600
)


@broker.subscriber(f"{prefix}.order.placed", stream=stream, durable="billing", pull_sub=True)
async def placed(order: dict, message: NatsMessage):
    print("handled", order["orderId"], message.headers["event-id"], flush=True)


@app.after_startup
def ready():
    print("ready", flush=True)


asyncio.run(app.run())
