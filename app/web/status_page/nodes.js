// Decides the one state in which all parts of the page show each node.

export const STATES = { alive: "alive", failed: "failed", left: "stopped", absent: "not joined" };

// Returns `nodes`, each a member or at least a `name` and a `state`, and `silent`: the part of the report's unknown nodes
// that are alive. A report names a node that is no member only if it failed before this node started.
export function nodesOf({ members, not_joined: notJoined }, report) {
  const states = new Map(members.map((member) => [member.name, member.state]));
  const lost = report.unknown.flatMap((one) => one.nodes).filter((name) => !states.has(name));
  const alive = report.unknown.map(({ why, nodes }) => ({ why, nodes: nodes.filter((name) => states.get(name) === "alive") }));
  return {
    nodes: [...members, ...lost.map((name) => ({ name, state: "failed" })), ...notJoined.map((name) => ({ name, state: "absent" }))],
    silent: alive.filter((one) => one.nodes.length > 0),
  };
}
