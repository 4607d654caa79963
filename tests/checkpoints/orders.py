"""A read model of orders, as applications write one: for SQLAlchemy and for Django, with the same tables."""

from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from random import Random

import sqlalchemy
from sqlalchemy import CheckConstraint, ForeignKey, String, orm, text

from trio_extreme import NewEvent

TABLES = ["orders", "line", "audit"]
UNKNOWN_CUSTOMER = 404

tenant = ContextVar("tenant", default="nobody")


def random_events(seed, count=70):
    """Return events of which about a fifth fail. Different orders share no row."""
    random, events, orders = Random(seed), [], []
    kinds = ["Added"] * 4 + ["Closed"] * 2 + ["Counted"] * 3 + ["Removed", "Tried", "Committed", "Begun", "Raised"]
    for number in range(count):
        data = {"tenant": random.choice(["blue", "red"]), "price": random.choice([*range(1, 9), -1, 3_000_000_000])}
        if not orders or random.random() < 0.15:
            kind, data = "Placed", data | {"order": number, "customer": 1, "price": 10}
            if orders and random.random() < 0.3:
                # It gets no later event, which could repair the violation before the commit of a batch.
                data["customer"] = UNKNOWN_CUSTOMER
            else:
                orders.append(number)
        else:
            kind = "Cancelled" if random.random() < 0.04 else random.choice(kinds)
            data["order"] = random.choice(orders[-3:])
        events.append(NewEvent.json(kind, data))
    return events


class AlchemyOrders:
    """`handle` takes a plain `Session`. `mails` has the number of each event whose `after_commit` has run."""

    def __init__(self, *, defers):
        class Base(orm.DeclarativeBase):
            pass

        class Customer(Base):
            __tablename__ = "customer"
            id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

        deferred = {"deferrable": True, "initially": "DEFERRED"} if defers else {}

        class Order(Base):
            __tablename__ = "orders"
            id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
            customer: orm.Mapped[int] = orm.mapped_column(ForeignKey("customer.id", **deferred))
            total: orm.Mapped[int] = orm.mapped_column(default=0)
            views: orm.Mapped[int] = orm.mapped_column(default=0)
            lines: orm.Mapped[list[Line]] = orm.relationship(cascade="all, delete-orphan", order_by="Line.id")

        class Line(Base):
            __tablename__ = "line"
            __table_args__ = (CheckConstraint("price > 0"),)
            id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
            order_id: orm.Mapped[int] = orm.mapped_column(ForeignKey("orders.id"))
            price: orm.Mapped[int]
            tenant: orm.Mapped[str] = orm.mapped_column(String(9), default=lambda: tenant.get())  # noqa: PLW0108

        class Audit(Base):
            __tablename__ = "audit"
            id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
            tenant: orm.Mapped[str] = orm.mapped_column(String(9))

        self._tables, self._order, self._line, self._audit = Base.metadata, Order, Line, Audit
        self.mails = []

    def create(self, engine):
        self._tables.drop_all(engine)
        self._tables.create_all(engine)
        with engine.begin() as db:
            db.execute(text("INSERT INTO customer VALUES (1)"))

    def session_class(self, *, has_hooks):
        """Return a class of sessions that audits each commit, or a plain one."""
        kind = type("OwnSession", (orm.Session,), {})

        def audit(db):
            if not db.in_nested_transaction() and "number" in db.info:
                db.merge(self._audit(id=db.info["number"], tenant=tenant.get()))

        if has_hooks:
            sqlalchemy.event.listen(kind, "before_commit", audit)
        return kind

    def handle(self, event, db):
        data = event.json()
        tenant.set(data["tenant"])
        count = text("UPDATE orders SET views = views + 1 WHERE id = :order")
        line = self._line(id=event.number, order_id=data["order"], price=data["price"])
        if event.type == "Counted":
            db.execute(count, data)
            return
        if event.type == "Begun":
            with db.begin():
                db.execute(count, data)
            return
        db.info["number"] = event.number
        sqlalchemy.event.listen(db, "after_commit", lambda _: db.in_nested_transaction() or self._mail(event))
        if event.type == "Placed":
            db.add(self._order(id=data["order"], customer=data["customer"], lines=[line]))
        elif event.type == "Added":
            db.add(line)
        elif event.type == "Tried":
            db.execute(count, data)
            with suppress(sqlalchemy.exc.DBAPIError), db.begin_nested():
                db.add(self._line(id=event.number, order_id=data["order"], price=data["price"] % 2))
        else:
            self._change(event, db, db.get_one(self._order, data["order"]), line)

    def _change(self, event, db, order, line):
        if event.type == "Cancelled":
            db.delete(order)
        elif event.type == "Removed":
            order.lines.pop(0)
        elif event.type == "Raised":
            order.total = -1
            db.flush()
            raise KeyError
        else:
            order.total = sum(each.price % 100 for each in order.lines)
            if event.type == "Committed":
                line.price = 7
                db.add(line)
                db.commit()
                order.total = sum(each.price % 100 for each in order.lines)

    def _mail(self, event):
        self.mails.append((event.number, tenant.get()))


@cache
def _django_models():
    from django.db import models  # noqa: PLC0415 - only its tests should load it

    def model(name, table, **fields):
        meta = type("Meta", (), {"app_label": "orders", "db_table": table})
        return type(name, (models.Model,), {"__module__": __name__, "Meta": meta, **fields})

    def key():
        return models.IntegerField(primary_key=True)

    customer = model("Customer", "customer", id=key())
    counts = {name: models.IntegerField(default=0) for name in ("total", "views")}
    order = model("Order", "orders", id=key(), customer=models.ForeignKey(customer, models.CASCADE), **counts)
    owner = models.ForeignKey(order, models.CASCADE)
    text_field = models.CharField(max_length=9, default=tenant.get)
    line = model("Line", "line", id=key(), order=owner, price=models.PositiveIntegerField(), tenant=text_field)
    audit = model("Audit", "audit", id=key(), tenant=models.CharField(max_length=9))

    def note(instance, using, **_):
        audit.objects.using(using).update_or_create(id=instance.id, defaults={"tenant": tenant.get()})

    models.signals.post_save.connect(note, sender=line, weak=False)
    return customer, order, line, audit


class DjangoOrders:
    """The same for Django. `handle` takes its connection."""

    def __init__(self):
        self.mails = []

    def create(self, db):
        customer, *_ = models = _django_models()
        with db.schema_editor() as editor:
            for model in reversed(models):
                if model._meta.db_table in db.introspection.table_names():
                    editor.delete_model(model)
            for model in models:
                editor.create_model(model)
        customer.objects.using(db.alias).create(id=1)

    def handle(self, event, db):
        from django.db import Error, models, transaction  # noqa: PLC0415 - as above

        data = event.json()
        tenant.set(data["tenant"])
        _, orders, lines, _ = (model.objects.using(db.alias) for model in _django_models())
        transaction.on_commit(lambda: self.mails.append((event.number, tenant.get())), db.alias)
        if event.type == "Placed":
            orders.create(id=data["order"], customer_id=data["customer"])
        if event.type in ("Placed", "Added"):
            lines.create(id=event.number, order_id=data["order"], price=data["price"])
            return
        order, own_lines = orders.get(id=data["order"]), lines.filter(order_id=data["order"]).order_by("id")
        if event.type == "Cancelled":
            own_lines.delete()
            order.delete()
        elif event.type == "Removed":
            own_lines[0].delete()
        elif event.type == "Tried":
            with suppress(Error), transaction.atomic(db.alias):
                transaction.on_commit(lambda: self.mails.append((event.number, "tried")), db.alias)
                lines.create(id=event.number, order=order, price=data["price"] % 2 - 1)
        elif event.type in ("Counted", "Begun"):
            orders.filter(id=order.id).update(views=models.F("views") + 1)
        else:
            order.total = sum(line.price % 100 for line in own_lines)
            order.save()
            if event.type == "Raised":
                raise KeyError
