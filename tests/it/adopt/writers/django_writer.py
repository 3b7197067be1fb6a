"""A Django service with its own outbox table. `live/orms.rs` describes the arguments and the output."""

import os
import random
import sys
import threading
import traceback
from datetime import datetime
from urllib.parse import urlsplit
from uuid import UUID, uuid4

import django
from django.conf import settings
from django.db import connection, models, transaction

THREADS = 4
RECORD = """WITH changed AS (
              INSERT INTO aggregates VALUES (%s, 1)
              ON CONFLICT (name) DO UPDATE SET version = aggregates.version + 1 RETURNING *
            )
            INSERT INTO ledger SELECT %s, name, version FROM changed RETURNING version"""

mode, url = sys.argv[1], urlsplit(sys.argv[2])
login = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **login}})
django.setup()


class OutboxEvent(models.Model):
    id: models.BigAutoField[int, int] = models.BigAutoField(primary_key=True)
    event_id: models.UUIDField[UUID, UUID] = models.UUIDField(unique=True)
    aggregate_type: models.CharField[str, str] = models.CharField(max_length=100, default="order")
    aggregate_id: models.CharField[str, str] = models.CharField(max_length=100)
    event_type: models.CharField[str, str] = models.CharField(max_length=100, default="changed")
    payload = models.JSONField(default=dict)
    attempts: models.IntegerField[int, int] = models.IntegerField(default=0)
    created_at: models.DateTimeField[datetime, datetime] = models.DateTimeField(auto_now_add=True)
    processed_at: models.DateTimeField[datetime | None, datetime | None] = models.DateTimeField(null=True)

    class Meta:
        app_label = "shop"


def save(event: OutboxEvent) -> None:
    event.save()


def update_or_create(event: OutboxEvent) -> None:
    values = {"aggregate_id": event.aggregate_id, "payload": event.payload, "processed_at": None}
    OutboxEvent.objects.update_or_create(event_id=event.event_id, defaults=values)


def upsert(event: OutboxEvent) -> None:
    row = OutboxEvent(event_id=event.event_id, aggregate_id=event.aggregate_id, payload=event.payload)
    OutboxEvent.objects.bulk_create(
        [row], update_conflicts=True, unique_fields=["event_id"], update_fields=["payload", "processed_at"]
    )


@transaction.atomic
def write(aggregate: str) -> None:
    """Inserts an event with an empty payload, then writes its payload and a NULL `processed_at`."""
    event_id = uuid4()
    with connection.cursor() as cursor:
        cursor.execute(RECORD, [aggregate, event_id])
        (version,) = cursor.fetchone()
    if random.randrange(2) == 0:
        event = OutboxEvent.objects.create(event_id=event_id, aggregate_id=aggregate)
        update = random.choice([save, save, update_or_create, upsert])
    else:
        event = OutboxEvent(event_id=event_id, aggregate_id=aggregate)
        update = random.choice([update_or_create, upsert])
        update(event)
    event.payload = {"event": str(event_id), "version": version, "customer": 'Zoë "\\'}
    update(event)
    transaction.set_rollback(random.randrange(20) == 0)


def serve(stop: threading.Event) -> None:
    while not stop.wait(0.025):
        try:
            write(f"order-{random.randrange(10)}")
        except Exception:
            traceback.print_exc()
            os._exit(1)


def main() -> None:
    if mode == "create":
        with connection.schema_editor() as editor:
            editor.create_model(OutboxEvent)
        return
    print("ready", flush=True)
    stop = threading.Event()
    for _ in range(THREADS):
        threading.Thread(target=serve, args=[stop]).start()
    sys.stdin.read()
    stop.set()


main()
