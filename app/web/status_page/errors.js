// The last warnings and errors in the node's log.

import { setAge } from "./clock.js";
import { byId, make, renew, setText } from "./dom.js";

export function errors(list) {
  byId("errors-empty").hidden = list.length > 0;
  byId("errors").hidden = list.length === 0;
  setText(byId("errors-count"), list.length > 0 ? `${list.length}` : "none");
  renew(byId("errors"), list, (one) => one.message, create, update);
}

function create(one) {
  return make("li", {}, make("time"), make("p", {}, one.message), make("span", { className: "badge" }));
}

function update(element, one) {
  const [time, , count] = element.children;
  time.title = new Date(one.at).toLocaleString();
  setAge(time, one.at);
  count.hidden = one.count === 1;
  setText(count, `${one.count} times`);
}
