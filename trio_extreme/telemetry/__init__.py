"""OpenTelemetry traces and metrics. Needs the extra `otel`. docs/operations/monitoring.md lists them."""

from trio_extreme.model.extras import is_installed

try:
    import opentelemetry.trace as _  # noqa: F401 - checked here for all modules of this package
except ImportError as error:
    if is_installed("opentelemetry.trace"):
        raise
    msg = "trio_extreme.telemetry needs the package opentelemetry-api: pip install opentelemetry-api"
    raise ImportError(msg) from error

from trio_extreme.telemetry.connection import TracedConnection
from trio_extreme.telemetry.instrumenting import instrument
from trio_extreme.telemetry.metrics import observe

__all__ = ["TracedConnection", "instrument", "observe"]
