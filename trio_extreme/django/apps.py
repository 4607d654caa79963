"""The configuration of the app."""

from django.apps import AppConfig  # pyright: ignore[reportMissingImports]


class TrioExtremeConfig(AppConfig):  # type: ignore[misc]  # Django has no types
    """Gives the app the label `trio_extreme`, instead of `django`."""

    name = "trio_extreme.django"
    label = "trio_extreme"
