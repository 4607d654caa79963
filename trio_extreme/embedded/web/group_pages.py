"""The pages that list groups, show their statistics and replay parked events (docs/internals/protocol.md, 5)."""

import re
from collections.abc import Callable
from typing import Any
from urllib.parse import quote
from uuid import UUID

from trio_extreme.embedded.groups.consumers import ROUND_ROBIN, Consumer
from trio_extreme.embedded.groups.group import Group, key_of
from trio_extreme.embedded.groups.streams import show_position
from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS
from trio_extreme.embedded.requests.clients import Client
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE
from trio_extreme.embedded.web.http import ANY_USER, ANYBODY, JSON, PageRequest, Web, as_json, plain
from trio_extreme.model.values import ALL
from trio_extreme.net.http import Response

_CONFIG = {
    "resolveLinktos": "resolve_link_tos",
    "startFrom": "start_from",
    "messageTimeoutMilliseconds": "message_timeout_milliseconds",
    "extraStatistics": "record_statistics",
    "maxRetryCount": "max_retry_count",
    "liveBufferSize": "live_buffer_size",
    "bufferSize": "buffer_size",
    "readBatchSize": "read_batch_size",
    "minCheckPointCount": "checkpoint_min_count",
    "maxCheckPointCount": "checkpoint_max_count",
    "maxSubscriberCount": "subscriber_max_count",
    "namedConsumerStrategy": "named_consumer_strategy",
}
"""The names of a group's settings in JSON and in protobuf."""


class GroupPages:
    """The pages below `/subscriptions`. `peer_of` returns the address of a client."""

    def __init__(self, service: Service, web: Web, peer_of: Callable[[Client], str]) -> None:
        self._groups = service.groups
        self._store = service.store
        self._version = version = service.store.version
        self._web = web
        self._peer_of = peer_of
        see = ANYBODY if version.has_public_administration else ANY_USER
        web.add("GET", "/subscriptions", self.all, roles=see)
        web.add("GET", "/subscriptions/{stream}", self.of_stream, roles=see)
        web.add("GET", "/subscriptions/{stream}/{group}/info", self.details, roles=see)
        replay = frozenset((ADMINS, OPERATORS)) if version.checks_access_first else see
        web.add("POST", "/subscriptions/{stream}/{group}/replayParked", self.replay, roles=replay)
        if version.restarts_subsystems:
            web.add("POST", "/subscriptions/restart", self.restart, roles=replay)
        # Servers also deliver events and change groups over HTTP. The node does not.
        for events in ("/subscriptions/{stream}/{group}", "/subscriptions/{stream}/{group}/{count}"):
            web.add("GET", events, self.all, roles=see, kinds=())
        web.add("POST", "/subscriptions/{stream}/{group}", lambda _: web.empty(501), roles=replay, reads_json=True)

    def restart(self, _: PageRequest) -> Response:
        return as_json("Restarting") if self._groups.restarts.begin() else self._web.empty(400)

    def all(self, visit: PageRequest) -> Response:
        if self._groups.restarts.is_running:
            return self._web.empty(503)
        return as_json([self._summary(group, visit) for group in self._groups.all()])

    def of_stream(self, visit: PageRequest) -> Response:
        """List the groups of a stream. The status is 404 if it never had one."""
        stream = visit.parts["stream"]
        found = [self._summary(group, visit) for group in self._groups.all() if group.stream == stream]
        return as_json(found, status=200 if found or self._groups.had_group(stream) else 404)

    def replay(self, visit: PageRequest) -> Response:
        group = self._groups.find(visit.parts["stream"], visit.parts["group"])
        stop_at = visit.query.get("stopAt") if self._version.supports_stop_at else None
        if stop_at is not None and not (re.fullmatch("[0-9]{1,100}", stop_at) and int(stop_at) < WIDE_TOMBSTONE):
            return plain(400, "stopAt should be a properly formed positive long")
        if not self._groups.may_change(visit.identity):
            denied = self._replayed("AccessDenied", "You do not have permissions to replay messages")
            return as_json(denied, ("www-authenticate", self._version.web.page_challenge), status=401)
        if group is None:
            key = key_of(visit.parts["stream"], visit.parts["group"])
            return as_json(self._replayed("DoesNotExist", f"Unable to locate '{key}'"), status=404)
        group.replay(None if stop_at is None else int(stop_at))
        return as_json(self._replayed("Success", ""))

    def _replayed(self, result: str, reason: str) -> dict[str, Any]:
        members = {"correlationId": str(UUID(bytes=self._store.new_id())), "reason": reason, "result": result}
        return self._web.document("groups", members)

    def _summary(self, group: Group, visit: PageRequest) -> dict[str, Any]:
        stream, name = quote(group.stream, safe=""), quote(group.settings.subscription_group_name, safe="")
        here = self._web.url(visit, f"/subscriptions/{stream}/{name}")
        parked = self._web.url(visit, f"/streams/%24persistentsubscription-{stream}::{name}-parked")
        return {
            "links": [{"href": f"{here}/info", "rel": "detail"}],
            "eventStreamId": group.stream,
            "groupName": group.settings.subscription_group_name,
            "parkedMessageUri": parked,
            "getMessagesUri": f"{here}/1",
            "status": group.status,
            "averageItemsPerSecond": round(group.rate, 2),
            "totalItemsProcessed": group.delivered,
            **self._positions(group),
            "connectionCount": len(group.consumers),
            "totalInFlightMessages": len(group.outstanding),
        }

    def _positions(self, group: Group) -> dict[str, Any]:
        checkpoint = group.last_checkpoint if group.has_checkpoint else -1
        known = group.last_known
        if not self._version.counts_parked:
            return {"lastProcessedEventNumber": checkpoint, "lastKnownEventNumber": known}
        is_on_log = group.stream == ALL
        show = show_position if is_on_log else str
        return {
            "lastProcessedEventNumber": 0 if is_on_log else max(checkpoint, 0),
            "lastCheckpointedEventPosition": show(checkpoint) if checkpoint >= 0 else None,
            "lastKnownEventNumber": 0 if is_on_log else max(known, 0),
            "lastKnownEventPosition": show(known) if known >= 0 else None,
        }

    def details(self, visit: PageRequest) -> Response:
        if self._groups.restarts.is_running:
            return self._web.empty(503)
        group = self._groups.find(visit.parts["stream"], visit.parts["group"])
        if group is None:
            return plain(404, "", kind=JSON)
        config = {key: getattr(group.settings, name) for key, name in _CONFIG.items()}
        config["messageTimeoutMilliseconds"] = group.shown_message_timeout
        config["checkPointAfterMilliseconds"] = group.shown_checkpoint_time
        config["preferRoundRobin"] = group.settings.named_consumer_strategy == ROUND_ROBIN
        document = self._summary(group, visit)
        del document["connectionCount"]
        replay = {"href": document["links"][0]["href"].removesuffix("info") + "replayParked", "rel": "replayParked"}
        document |= {
            "links": [*document["links"], replay],
            "config": config,
            "readBufferCount": group.backlog.new,
            "liveBufferCount": min(group.taken, group.settings.live_buffer_size),
            "retryBufferCount": group.backlog.again,
            "countSinceLastMeasurement": 0,
            "connections": [self._describe_consumer(consumer) for consumer in group.consumers],
        }
        if self._version.counts_outstanding:
            document["outstandingMessagesCount"] = len(group.outstanding)
        if self._version.counts_parked:
            document["parkedMessageCount"] = group.parked
            config["startPosition"] = (show_position if group.stream == ALL else str)(config["startFrom"])
        return as_json(document)

    def _describe_consumer(self, consumer: Consumer) -> dict[str, Any]:
        return {
            "from": self._peer_of(consumer.client),
            "username": consumer.login or "anonymous",
            "averageItemsPerSecond": 0.0,
            "totalItemsProcessed": consumer.delivered,
            "countSinceLastMeasurement": 0,
            "extraStatistics": [{"key": key, "value": value} for key, value in consumer.measurements().items()],
            "availableSlots": consumer.room,
            "inFlightMessages": consumer.size - consumer.room,
            **({"connectionName": consumer.client.name} if self._version.supports_stop_at else {}),
        }
