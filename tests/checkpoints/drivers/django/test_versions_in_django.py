"""`DjangoCheckpoints(version=…, setup=models)`. Django is imported when it is used."""

import pytest

from tests.support.django_models import FIRST, django
from tests.support.versions import catch_up, shop
from trio_extreme import InvalidArgument
from trio_extreme.checkpoints.django import DjangoCheckpoints

__all__ = ["django", "shop"]

pytestmark = pytest.mark.postgres


def define_all(django, group, schema, suffix=""):
    """Return models with each kind of index, constraint and relation."""
    models = django.models
    tag = django.define(f"Tag{suffix}", {"name": models.CharField(max_length=20, unique=True)}, schema=schema)
    fields = {
        "item": models.TextField(db_index=True),
        "many": models.PositiveIntegerField(default=1, db_comment="Pieces."),
        "group": models.ForeignKey(group, models.CASCADE, null=True, related_name="+"),
        "tags": models.ManyToManyField(tag, db_table=f'"{schema}"."links"' if schema else "links"),
        "readers": models.ManyToManyField(group, through=f"Reader{suffix}", related_name="+"),
    }
    sale = django.define(
        f"Sale{suffix}",
        fields,
        schema=schema,
        unique_together=[("id", "many")],
        indexes=[models.Index(fields=["many", "-item"]), models.Index(models.functions.Lower("item"), name="lower")],
        constraints=[
            models.CheckConstraint(condition=models.Q(many__lt=9), name="few"),
            models.UniqueConstraint(fields=["item"], condition=models.Q(many=2), name="one_pair"),
        ],
    )
    keys = {"sale": models.ForeignKey(sale, models.CASCADE), "group": models.ForeignKey(group, models.CASCADE)}
    return [django.define(f"Reader{suffix}", keys, schema=schema), sale, tag]


def count_parts(shop, schema):
    """Return the number of indexes, and of each kind of constraint."""
    tables = f"""
        SELECT oid FROM pg_class WHERE relnamespace = '{schema}'::regnamespace AND relname !~ '^(trio|groups)'
    """  # noqa: S608 - ours
    indexes = shop.query(f"SELECT count(*) FROM pg_index WHERE indrelid IN ({tables})")  # noqa: S608 - ours
    kinds = f"SELECT contype, count(*) FROM pg_constraint WHERE conrelid IN ({tables}) GROUP BY 1 ORDER BY 1"  # noqa: S608 - ours
    return indexes, shop.query(kinds)


def test_a_version_has_the_indexes_and_constraints_that_migrations_would_create(django, shop):
    def add(event, db):
        sale.objects.using(db.alias).create(item=event.json()["item"])

    group = django.define("Group", {}, schema=None)
    django.migrate(group, *define_all(django, group, None, "Managed"))
    versioned = define_all(django, group, FIRST.schema)
    _, sale, _ = versioned
    given = list(versioned)
    store = DjangoCheckpoints(django.alias, version=FIRST, setup=given)
    given.clear()
    for _ in range(2):
        shop.order(3)
        catch_up(shop.listener(store, add))
    assert shop.count("reports_v1") == shop.fold()
    assert count_parts(shop, "reports_v1") == count_parts(shop, "public")
    assert not any(model._meta.managed for model in [*versioned, sale.tags.through])


def test_a_missing_model_fails_the_start_and_leaves_nothing(django, shop):
    tag = django.define("Tag", {})
    sale = django.define("Sale", {"tag": django.models.ForeignKey(tag, django.models.CASCADE)})
    with pytest.raises(InvalidArgument, match=r"setup: .*reports_v1\.tags"):
        catch_up(shop.listener(DjangoCheckpoints(django.alias, version=FIRST, setup=[sale])))
    assert (shop.schemas(), sale._meta.managed) == ([], False)


def test_models_that_versions_would_share_are_rejected(django):
    def assert_rejected(message, setup):
        with pytest.raises(InvalidArgument, match=message):
            DjangoCheckpoints(django.alias, version=FIRST, setup=setup)

    define = django.define
    link = django.models.ManyToManyField
    group = define("Group", {}, schema=None)
    tag = define("Tag", {})
    assert_rejected("shop.A needs managed = False", [define("A", {}, managed=True)])
    assert_rejected("shop.B needs managed = False and db_table", [define("B", {}, schema="reports_v2")])
    assert_rejected("shop.C_tags needs db_table=.* in its field", [define("C", {"tags": link(tag)}), tag])
    assert_rejected("give the field a through= model", [define("D", {"groups": link(group)})])
    reader, sale, other_tag = define_all(django, group, FIRST.schema, "2")
    assert_rejected("setup lacks shop.Reader2", [sale, other_tag])
    for wrong in [reader, [reader()], (each for each in [tag]), "CREATE TABLE a ()"]:
        assert_rejected("setup must be a list of models", wrong)
