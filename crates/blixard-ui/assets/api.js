// Requests and streams of the control API, through the server of the dashboard.

/** Wait before a stream that has ended is opened again. */
const RECONNECT_MS = 2000;
/** Most tries of a request whose connection is lost. */
const TRIES_MAX = 3;
const SERVER = location.protocol === "https:" ? "its node" : "`blixard ui`";

/** Error with the kind and message of a fault of the API. */
class Fault extends Error {
  constructor({ kind, message }) {
    super(message);
    this.kind = kind;
  }
}

const unreachable = () =>
  new Fault({ kind: "unavailable", message: `the dashboard's server does not answer: check that ${SERVER} runs` });
const csrf = () => localStorage.getItem("csrf") ?? "none";

/** Builds a path, and escapes each value in it: path`/v1/vms/${name}`. */
export const path = (parts, ...values) => String.raw(parts, ...values.map(encodeURIComponent));

/**
 * Sends a request and returns the response. A string is sent as it is, another body as JSON. Throws each fault.
 * A request whose outcome is unknown is repeated with the same id, so that all tries have one effect.
 */
export async function send(method, url, body, headers = {}) {
  const id = crypto.randomUUID().replaceAll("-", "");
  for (let tries = 1, lost; ; tries++) {
    try {
      return await sendOnce(method, url, body, { "x-blixard-request": id, ...headers });
    } catch (error) {
      // The error of a later try does not say whether the lost one took effect.
      if (error.kind !== "unknown" || tries === TRIES_MAX) throw lost ?? error;
      lost = error;
    }
  }
}

async function sendOnce(method, url, body, headers) {
  const isJson = typeof body === "object";
  const response = await fetch(url, {
    method,
    headers: { "x-blixard-csrf": csrf(), ...(isJson && { "content-type": "application/json" }), ...headers },
    body: isJson ? JSON.stringify(body) : body,
  }).catch(() => Promise.reject(unreachable()));
  if (response.ok) return response;
  throw new Fault(await response.json().catch(() => ({ message: `the node answered with status ${response.status}` })));
}

/** Sends a request, and returns the JSON of its response. */
export async function call(...request) {
  return JSON.parse((await (await send(...request)).text()) || "null");
}

export const get = (url) => call("GET", url);

/** Exchanges the token in the address for a session, if there is one. Returns the properties of the session. */
export async function logIn() {
  const token = /^#token=(\w*)/.exec(location.hash)?.[1];
  if (token !== undefined) {
    history.replaceState(null, "", "#/");
    try {
      localStorage.setItem("csrf", (await call("POST", "/session", undefined, { "x-blixard-token": token })).csrf);
    } catch (error) {
      // A browser that opens its link again still has its session.
      return get("/session").catch(() => Promise.reject(error));
    }
  }
  return get("/session");
}

/** Ends the session of this browser. */
export async function logOut() {
  await send("DELETE", "/session");
  localStorage.removeItem("csrf");
  location.reload();
}

/**
 * Opens a stream until `signal` aborts, and returns a function that sends bytes. `onEnd` gets an error unless the
 * stream was open.
 */
export function connect(url, signal, { onOpen, onBytes, onEnd }) {
  const socket = new WebSocket(`${location.origin.replace("http", "ws")}/socket${url}`, csrf());
  const close = () => socket.close();
  let error = unreachable();
  socket.binaryType = "arraybuffer";
  socket.onmessage = ({ data }) => {
    if (data instanceof ArrayBuffer) return onBytes(new Uint8Array(data));
    error = data ? new Fault(JSON.parse(data)) : null;
    if (!error) onOpen();
  };
  socket.onclose = () => {
    signal.removeEventListener("abort", close);
    if (!signal.aborted) onEnd(error);
  };
  signal.addEventListener("abort", close);
  return (bytes) => socket.readyState === WebSocket.OPEN && socket.send(bytes);
}

/** Like `connect`, but opens the stream again whenever it ends. */
export function follow(url, signal, handlers) {
  let write;
  const open = () => {
    if (!signal.aborted) write = connect(url, signal, { ...handlers, onEnd });
  };
  const onEnd = (error) => {
    handlers.onEnd(error);
    setTimeout(open, RECONNECT_MS);
  };
  open();
  return (bytes) => write(bytes);
}

/** Follows a stream of JSON lines. After each `onOpen` the stream starts from its beginning. */
export function followLines(url, signal, { onOpen, onItem, onEnd }) {
  let decoder, rest;
  follow(url, signal, {
    onOpen() {
      [decoder, rest] = [new TextDecoder(), ""];
      onOpen();
    },
    onBytes(bytes) {
      const lines = (rest + decoder.decode(bytes, { stream: true })).split("\n");
      rest = lines.pop();
      for (const line of lines) if (line) onItem(JSON.parse(line));
    },
    onEnd,
  });
}
