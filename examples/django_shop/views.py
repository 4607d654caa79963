"""A view that appends an event, and one that queries the read model."""

from django.http import HttpRequest, JsonResponse
from django.urls import path

from trio_extreme import NewEvent, TemporaryError, blocking

from .events import conn
from .models import Sales


def order(request: HttpRequest) -> JsonResponse:
    item = request.POST.get("item", "")
    # An event is for ever, so it must fit the read model.
    if not item.isalnum() or len(item) > Sales.item.field.max_length:
        return JsonResponse({"detail": "post an item of letters and digits"}, status=400)
    try:
        with blocking.fail_after(5):
            written = conn.append("orders", NewEvent.json("OrderPlaced", {"item": item}))
    except TimeoutError, TemporaryError:
        # A client that retries can order twice. To prevent that, use a command with an id, as examples/service does.
        return JsonResponse({"detail": "the order may or may not have been placed"}, status=503)
    return JsonResponse({"number": written.last})


def sales(_request: HttpRequest) -> JsonResponse:
    return JsonResponse(dict(Sales.objects.values_list("item", "many")))


urlpatterns = [path("orders", order), path("sales", sales)]
