// Passes received events to the panels that show them.

import { chart } from "./chart.js";
import { setClock } from "./clock.js";
import { contents } from "./contents.js";
import { errors } from "./errors.js";
import { listen } from "./events.js";
import { findings, pollFindings } from "./findings.js";
import { failed, received } from "./freshness.js";
import { goals } from "./goals.js";
import { History } from "./history.js";
import { members } from "./members.js";
import { nodesOf } from "./nodes.js";
import { ask } from "./poll.js";
import { rememberPanels } from "./preferences.js";
import { pulls } from "./pulls.js";
import { summary } from "./summary.js";
import { theme } from "./theme.js";
import { transfers } from "./transfers.js";

let history = new History();
let status = null;
let known = null;
let report = null;
let transferList = null;

const drawing = chart(() => history);
rememberPanels();
theme(() => drawing.recolour());
contents();
goals();
pulls();

function showNodes() {
  if (status === null || known === null) return;
  const latest = report ?? status.report;
  const { nodes, silent } = nodesOf(known, latest);
  summary(status, nodes, silent, latest);
  findings(latest, silent);
  members(nodes);
}

// These parts use other words while the node is unreachable.
function showAll() {
  showNodes();
  if (transferList !== null) transfers(transferList);
  drawing.draw();
}

pollFindings((document) => {
  report = document;
  showNodes();
});

// The node remembers its counters, so the chart also has the time before the page was visible.
async function loadHistory() {
  const found = document.hidden ? null : await ask("api/v1/history").catch(() => null);
  if (found === null) return; // The chart then continues with the events.
  history = new History();
  for (const one of found.samples) history.add(Date.now() / 1000 - one.age_seconds, one.served);
}
loadHistory();
document.addEventListener("visibilitychange", loadHistory);

const handlers = {
  status(document) {
    status = document;
    setClock(status.node);
    received("events");
    errors(document.recent_errors);
    history.add(Date.now() / 1000, document.bytes.served);
    showAll();
  },
  members(document) {
    known = document;
    showNodes();
  },
  transfers(document) {
    transferList = document.transfers;
    transfers(transferList);
  },
};

listen(handlers, () => {
  failed("events");
  showAll();
});
