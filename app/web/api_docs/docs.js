// Draws the description that this node serves. No validator badge: it would ask a server elsewhere.

// The introduction is longer than a screen, so it is folded, and the routes come first.
const foldedIntroduction = () => ({
  wrapComponents: {
    InfoContainer: (Original, { React: { createElement } }) => (properties) =>
      createElement("details", null, createElement("summary", null, "Overview, errors and private images"), createElement(Original, properties)),
  },
});

// Swagger UI fills each field with its example. An optional condition or filter would then change the response, so its
// example moves to the description.
function withoutOptionalPresets(description) {
  const operations = Object.values(description.paths).flatMap(Object.values);
  const parameters = [...Object.values(description.components.parameters), ...operations.flatMap((one) => one.parameters)];
  for (const parameter of parameters.filter((one) => one.name !== undefined && !one.required)) {
    const examples = parameter.examples ? Object.values(parameter.examples).map((one) => one.value) : [parameter.example];
    if (parameter.schema.default === undefined) parameter.description += `\n\nExample: ${examples.map((one) => `\`${one}\``).join(" or ")}`;
    delete parameter.example;
    delete parameter.examples;
  }
  return description;
}

// Sends what the reader has typed. Swagger UI drops the headers `Accept` and `Authorization`, as OpenAPI demands, and
// escapes the slashes and the query of a URL that peerd passes on.
function asTyped(request, operation, values) {
  for (const parameter of operation.get("parameters").toJS()) {
    const value = values[`${parameter.in}.${parameter.name}`];
    if (!value) continue;
    if (parameter.in === "header") {
      delete request.headers[parameter.name.toLowerCase()];
      request.headers[parameter.name] = value;
    } else if (parameter.in === "path" && parameter["x-read-from-request"]) {
      request.url = request.url.replace(/^(\w+:\/\/[^/]+\/[^/]+\/).*/, (_, route) => route + value);
    }
  }
  return request;
}

// Swagger UI shows a response when it has ended, which a stream of events never does. So this ends it after an event.
async function fetchToFirstEvent(url, options) {
  const response = await fetch(url, { ...options, cache: "no-store" }); // The node must respond, not the browser's cache.
  if (!response.headers.get("Content-Type")?.startsWith("text/event-stream")) return response;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  while (!/^data: .*\n\n/m.test(text)) {
    const { value, done } = await reader.read();
    if (done) break;
    text += value;
  }
  await reader.cancel();
  return new Response(text, response);
}

const workingRequests = ({ fn: { execute } }) => ({
  statePlugins: {
    spec: { wrapActions: { updateJsonSpec: (update) => (description) => update(withoutOptionalPresets(description)) } },
  },
  fn: {
    execute: (call) =>
      execute({
        ...call,
        userFetch: fetchToFirstEvent,
        requestInterceptor: (request) => call.requestInterceptor(asTyped(request, call.operation, call.parameters)),
      }),
  },
});

// For OpenAPI 3.1, Swagger UI parses the whole description again whenever a route is opened. The description has only
// plain references, which the much faster resolver for 3.0 understands too.
const quickReferences = ({ fn: { resolveSubtree } }) => ({
  fn: { resolveSubtree: (description, ...rest) => resolveSubtree({ ...description, openapi: "3.0.3" }, ...rest) },
});

const systemIsDark = matchMedia("(prefers-color-scheme: dark)");

// What the reader has chosen on the status page, if the browser does not block its storage.
function chosenTheme() {
  try {
    return localStorage.getItem("peerd-theme");
  } catch {
    return null;
  }
}

function followTheme() {
  const theme = chosenTheme();
  document.documentElement.classList.toggle("dark-mode", theme === "dark" || (theme !== "light" && systemIsDark.matches));
}
followTheme();
systemIsDark.addEventListener("change", followTheme);
addEventListener("storage", followTheme);

SwaggerUIBundle({
  url: "openapi.json",
  dom_id: "#docs",
  deepLinking: true,
  validatorUrl: null,
  plugins: [foldedIntroduction, workingRequests, quickReferences],
});
