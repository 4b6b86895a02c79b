// Receives the node's events.
//
// A browser opens at most six connections to a node, for all its tabs, and a stream of events occupies one for good. So
// the tabs share a stream: the tab that opened the newest one passes its events on, and the others close theirs. Each
// stream begins with the whole state, so no tab misses anything. A hidden tab gives up its stream, because the browser
// may freeze the tab, and because the node polls the whole cluster while it has a reader.

const TICK_MS = 1000;
const REOPEN_MS = 2500; // A tab opens a stream if no tab has had one for this time.
const SILENCE_MS = 5000; // A status event comes every second. Without one for this time, the node is gone or hangs.

// `handlers` has a function for each event's name. `onLost` is called while no events arrive.
export function listen(handlers, onLost) {
  const url = new URL("api/v1/events", location).href;
  const tabs = new BroadcastChannel(url);
  let stream = null;
  let openedAt = 0;
  let streamSeenAt = 0;
  let silentSince = 0;

  function deliver({ type, data }) {
    if (type === "error") {
      onLost();
    } else {
      silentSince = Date.now();
      handlers[type](JSON.parse(data));
    }
  }

  function announce(event = null) {
    streamSeenAt = Date.now();
    tabs.postMessage({ openedAt, event });
  }

  function open() {
    openedAt = Date.now() + Math.random(); // The fraction decides between tabs that open at the same time.
    announce();
    stream = new EventSource(url);
    for (const name of [...Object.keys(handlers), "error"]) {
      stream.addEventListener(name, ({ type, data }) => {
        if (type === "error") close();
        announce({ type, data });
        deliver({ type, data });
      });
    }
  }

  function close() {
    stream?.close();
    stream = null;
  }

  function followVisibility() {
    close();
    silentSince = Date.now();
    if (!document.hidden) open();
  }

  function tick() {
    if (document.hidden) return;
    if (Date.now() - silentSince > SILENCE_MS) onLost();
    if (stream !== null) announce();
    else if (Date.now() - streamSeenAt > REOPEN_MS) open();
  }

  tabs.addEventListener("message", ({ data: message }) => {
    streamSeenAt = Date.now();
    if (message.openedAt > openedAt) close();
    if (stream === null && message.event !== null) deliver(message.event);
  });
  document.addEventListener("visibilitychange", followVisibility);
  setInterval(tick, TICK_MS);
  followVisibility();
}
