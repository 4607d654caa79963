// The frame of the page. The part of the address after # names the view and its query: #/stream?name=people.
import { showChart } from "./chart.js";
import { showEvent } from "./event.js";
import { showLog, showStream } from "./events.js";
import { showGroups } from "./groups.js";
import { showListeners } from "./listeners.js";
import { showMetadata } from "./metadata.js";
import { showFaults, showProjection, showProjections } from "./projections.js";
import { showStreams } from "./streams.js";
import { ask, forgetError, repeat } from "./tools.js";

const VIEWS = {
  streams: showStreams, log: showLog, stream: showStream, event: showEvent, groups: showGroups, chart: showChart,
  listeners: showListeners, metadata: showMetadata, projections: showProjections, projection: showProjection,
};
const forever = new AbortController().signal;
let leaving = new AbortController();

function show() {
  leaving.abort();
  leaving = new AbortController();
  forgetError();
  const [name, query] = location.hash.slice(2).split("?");
  const view = VIEWS[name] ? name : "streams";
  for (const link of document.querySelectorAll("nav a")) {
    link.ariaCurrent = link.hash === `#/${view}` ? "page" : null;
  }
  const main = document.querySelector("main");
  main.replaceChildren();
  scrollTo(0, 0);
  VIEWS[view](main, new URLSearchParams(query), leaving.signal);
}

async function nameServer() {
  const answer = await ask("server", {}, forever);
  if ("error" in answer) return;
  document.querySelector("#server").textContent = answer.address;
  document.title = `${answer.address} · Event Store`;
}

// The browser would scroll before a view is drawn. Lists restore their own position (see feed.js).
history.scrollRestoration = "manual";
addEventListener("hashchange", show);
addEventListener("keydown", (event) => {
  const search = document.querySelector("input");
  if (event.key === "/" && search && document.activeElement.tagName !== "INPUT") {
    event.preventDefault();
    search.focus();
  }
});
show();
// The address changes with the leader of a cluster, and with a restart of serve.
nameServer().then(() => repeat(5, forever, nameServer));
showFaults(document.querySelector("#faults"), forever);
