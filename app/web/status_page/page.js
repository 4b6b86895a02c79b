// Passes received events to the panels that show them.

import { chart } from "./chart.js";
import { setClock } from "./clock.js";
import { contents } from "./contents.js";
import { errors } from "./errors.js";
import { listen } from "./events.js";
import { findings } from "./findings.js";
import { failed, isUnreachable, received } from "./freshness.js";
import { goals } from "./goals.js";
import { History } from "./history.js";
import { images } from "./images.js";
import { members } from "./members.js";
import { ask } from "./poll.js";
import { rememberPanels } from "./preferences.js";
import { pulls } from "./pulls.js";
import { summary } from "./summary.js";
import { theme } from "./theme.js";
import { transfers } from "./transfers.js";

const histories = { cluster: new History(), node: new History() };
const drawing = chart(histories);
rememberPanels();
theme(() => drawing.recolour());
contents();
goals();
pulls();

let status = null;
let known = null;
let report = null;

function summed() {
  if (status !== null && known !== null) summary(status, known, report ?? status.report);
}

function showMembers() {
  if (known !== null) members(known.members, known.not_joined);
}

findings((document) => {
  report = document;
  summed();
});

// The node remembers its own counters. Those of other members are only collected while a page is visible.
async function loadHistory() {
  const found = document.hidden ? null : await ask("api/v1/history").catch(() => null);
  if (found === null) return; // The chart then continues with the events.
  histories.node = new History();
  for (const one of found.samples) histories.node.add(Date.now() / 1000 - one.age_seconds, { me: one.served });
}
loadHistory();
document.addEventListener("visibilitychange", loadHistory);

const handlers = {
  status(document) {
    status = document;
    setClock(status.node);
    const hasReturned = isUnreachable();
    received("events");
    if (hasReturned) showMembers();
    summed();
    errors(document.recent_errors);
    histories.node.add(Date.now() / 1000, { me: document.bytes.served });
    drawing.draw();
  },
  members(document) {
    known = document;
    summed();
    showMembers();
    const served = known.members.filter((member) => member.load).map((member) => [member.name, member.load.served]);
    histories.cluster.add(Date.now() / 1000, Object.fromEntries(served));
  },
  transfers(document) {
    transfers(document.transfers);
  },
  images,
};

listen(handlers, () => {
  failed("events");
  summed();
  showMembers();
});
