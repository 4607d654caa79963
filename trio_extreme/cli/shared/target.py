"""The server and stream of a command."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import quote as urlquote

from trio_extreme.cli.shared.output import quote
from trio_extreme.model.nodes import join_address
from trio_extreme.model.settings import Settings, seeds_of

WEB_PORT = Settings.http_port


@dataclass(frozen=True, slots=True)
class Target:
    """The server and stream of a command, as messages show them: never with a password."""

    settings: Settings
    #: The option that a suggested command needs to reach this server: empty, or ` --url …`.
    flag: str = ""
    stream: str = ""

    @property
    def address(self) -> str:
        """Host and port."""
        return self.settings.address

    def url_for(self, user: str) -> str:
        """Return the URL of this server for a user, as a word for a shell and without a password."""
        settings, where = self.settings, self.settings.address
        if settings.cluster_dns:
            where = join_address(settings.cluster_dns, settings.gossip_port)
        elif settings.nodes:
            where = ",".join(map(str, seeds_of(settings)))
        if settings.grpc:
            scheme = "esdb+discover" if settings.cluster_dns else "esdb"
            query = "" if settings.tls else "?tls=false"
        else:
            scheme = "eventstores" if settings.tls else "eventstore"
            scheme += "+dns" if settings.cluster_dns else "+seeds" if settings.nodes else ""
            query = "" if settings.http_port == WEB_PORT else f"?http_port={settings.http_port}"
        login = f"{urlquote(user, safe='')}@" if user else ""
        return quote(f"{scheme}://{login}{where}{query}")
