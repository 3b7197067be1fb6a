"""Changes orders with the manual's SQLAlchemy recipe. `orms.rs` describes the input and the output."""
# ruff: noqa: RUF012

import sys

from sqlalchemy import JSON, BigInteger, create_engine, make_url
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(BigInteger, primary_key=True)
    status: Mapped[str]


class Event(Base):
    __tablename__ = "events"
    __table_args__ = {"schema": "outbox"}

    id: Mapped[int] = mapped_column(BigInteger, primary_key=True)
    aggregate_type: Mapped[str]
    aggregate_id: Mapped[str]
    event_type: Mapped[str]
    payload: Mapped[object] = mapped_column(JSON)


engine = create_engine(make_url(sys.argv[1]).set(drivername="postgresql+psycopg"))


def change(order_id: int, status: str) -> None:
    with Session(engine) as session, session.begin():
        order = session.get_one(Order, order_id)
        if order.status != status:
            order.status = status
            event_type = f"order.{status}"
            session.add(Event(aggregate_type="order", aggregate_id=str(order.id), event_type=event_type, payload={}))


for line in sys.stdin:
    order_id, status = line.split()
    change(int(order_id), status)
    print("committed", flush=True)
