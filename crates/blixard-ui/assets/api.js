// Requests and streams of the control API, through the server of the dashboard.

/** Wait before a stream that has ended is opened again. */
const RECONNECT_MS = 2000;
/** Most tries of a request whose connection is lost. */
const TRIES_MAX = 3;
const SERVER = location.protocol === "https:" ? "its host" : "`blixard ui`";
const UNAUTHORIZED = 401;
/** Stands for all projects in which the user has a role. */
export const ALL_PROJECTS = "*";

/** Aborts when the server no longer knows this browser. Its reason is the server's fault. */
export const login = new AbortController();

/** @type {(fault: { kind?: string, code?: Api["ErrorCode"], message: string, parts?: Api["FaultParts"] | null }) => Failure} */
export const failure = ({ kind, code, message, parts }) => Object.assign(new Error(message), { kind, code, parts });
const unreachable = () =>
  failure({ kind: "unavailable", message: `the dashboard's server does not answer: check that ${SERVER} runs` });
const csrf = () => localStorage.getItem("csrf") ?? "none";

/** Returns the header that chooses the project of a request. Names with a project need none. */
export const forProject = (project = ALL_PROJECTS) => ({ "x-blixard-project": project });

/** Returns what was thrown, with its type. @param {unknown} thrown */
export const failureOf = (thrown) => /** @type {Failure} */ (thrown);

/** Returns true if the node's release or the feature level does not allow a request. @param {unknown} thrown */
export const needsUpgrade = (thrown) => failureOf(thrown).code === "needs_upgrade";

/**
 * Builds the address of a request. Parameters that the path does not name go into the query.
 * @template {Route} R
 * @param {R} route
 * @param {ParametersOf<R>} [parameters]
 */
export function url(route, parameters) {
  const rest = new Map(Object.entries(parameters ?? {}).filter(([, value]) => value != null && value !== ""));
  const path = route.split(" ")[1].replaceAll(/\{(\w+)\}/g, (_, name) => {
    const value = String(rest.get(name));
    rest.delete(name);
    return encodeURIComponent(value);
  });
  const query = [...rest].map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join("&");
  return query ? `${path}?${query}` : path;
}

/**
 * Sends a request and returns the response. Text and files are sent as they are, another body as JSON. Throws each
 * fault. A request whose outcome is unknown is repeated with the same id, so that all tries have one effect.
 * @param {string} method
 * @param {string} address
 * @param {unknown} [body]
 * @param {Record<string, string>} [headers]
 */
export async function send(method, address, body, headers = {}) {
  const id = crypto.randomUUID().replaceAll("-", "");
  const isJson = typeof body === "object" && !(body instanceof Blob);
  const options = {
    method,
    headers: { "x-blixard-csrf": csrf(), "x-blixard-request": id, ...forProject(), ...headers },
    body: isJson ? JSON.stringify(body) : /** @type {BodyInit | undefined} */ (body),
  };
  if (isJson) Object.assign(options.headers, { "content-type": "application/json" });

  for (let tries = 1, lost; ; tries++) {
    const response = await fetch(address, options).catch(() => Promise.reject(unreachable()));
    if (response.ok) return response;
    const unknown = { message: `the host answered with status ${response.status}` };
    const error = failure(await response.json().catch(() => unknown));
    if (response.status === UNAUTHORIZED && !headers["x-blixard-token"]) login.abort(error);
    // The error of a later try does not say whether the lost one took effect.
    if (error.kind !== "unknown" || tries === TRIES_MAX) throw lost ?? error;
    lost = error;
  }
}

/** Sends a request, and returns the JSON of its response. @param {Parameters<typeof send>} parts */
export async function call(...parts) {
  return JSON.parse((await (await send(...parts)).text()) || "null");
}

/**
 * Sends a request of the control API.
 * @template {Route} R
 * @param {R} route
 * @param {ParametersOf<R>} [parameters]
 * @param {BodyOf<R>} [body]
 * @param {string} [project] Project whose names for images the request uses.
 * @returns {Promise<AnswerOf<R>>}
 */
export const request = (route, parameters, body, project) =>
  call(route.split(" ")[0], url(route, parameters), body, forProject(project));

/** Returns a function that takes bytes, and passes on each complete line of JSON. @param {(item: any) => void} take */
function lineReader(take) {
  let [decoder, rest] = [new TextDecoder(), ""];
  return (/** @type {Uint8Array} */ bytes) => {
    const lines = (rest + decoder.decode(bytes, { stream: true })).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) if (line) take(JSON.parse(line));
  };
}

/**
 * Sends a request about backups, whose answer comes line by line. Returns the backups in it.
 * @template {Route} R
 * @param {R} route
 * @param {ParametersOf<R>} parameters
 * @param {(progress: Api["ProgressView"]) => void} [onProgress]
 */
export async function requestBackups(route, parameters, onProgress) {
  /** @type {Api["Backup"][]} */
  const backups = [];
  let isComplete = false;
  const take = lineReader((/** @type {Api["BackupLine"]} */ line) => {
    if (line.failure) throw failure(line.failure);
    if (line.backup) backups.push(line.backup);
    if (line.progress) onProgress?.(line.progress);
    isComplete = Boolean(line.is_last);
  });
  const reader = (await send(route.split(" ")[0], url(route, parameters))).body?.getReader();
  for (let bytes; (bytes = (await reader?.read())?.value);) take(bytes);
  if (!isComplete) throw failure({ kind: "unavailable", message: "the connection to the host was lost" });
  return backups;
}

/**
 * Exchanges the token in the address for a session, if there is one. Returns the properties of the session.
 * @returns {Promise<{ flags: string[] }>}
 */
export async function logIn() {
  const token = /^#token=(\w*)/.exec(location.hash)?.[1];
  if (token !== undefined) {
    history.replaceState(null, "", "#/");
    try {
      localStorage.setItem("csrf", (await call("POST", "/session", undefined, { "x-blixard-token": token })).csrf);
    } catch (error) {
      // A browser that opens its link again still has its session.
      return call("GET", "/session").catch(() => Promise.reject(error));
    }
  }
  return call("GET", "/session");
}

/** Returns true if the server lets browsers log in by single sign-on. @type {() => Promise<boolean>} */
export const offersSignOn = async () => Boolean((await call("GET", "/login/offer").catch(() => null))?.is_offered);

/** Ends the session of this browser. */
export async function logOut() {
  await send("DELETE", "/session");
  localStorage.removeItem("csrf");
  location.reload();
}

/**
 * @typedef {object} Handlers
 * @property {() => void} onOpen
 * @property {(bytes: Uint8Array<ArrayBuffer>) => void} onBytes
 * @property {(error: Failure | null) => boolean | void} onEnd Returns false if the stream is to stay closed.
 */

/**
 * Opens a stream until `signal` aborts, and again whenever it ends. Returns a function that sends a message.
 * @param {string} address
 * @param {AbortSignal} signal
 * @param {Handlers} handlers
 */
export function follow(address, signal, { onOpen, onBytes, onEnd }) {
  /** @type {WebSocket | undefined} */
  let socket;
  function open() {
    if (signal.aborted || login.signal.aborted) return;
    /** @type {Failure | null | undefined} */
    let error;
    socket = new WebSocket(`${location.origin.replace("http", "ws")}/socket${address}`, csrf());
    socket.binaryType = "arraybuffer";
    socket.onmessage = ({ data }) => {
      if (data instanceof ArrayBuffer) return onBytes(new Uint8Array(data));
      error = data ? failure(JSON.parse(data)) : null;
      if (!error) onOpen();
    };
    socket.onclose = async () => {
      // A browser does not tell why a socket was refused, but a request does.
      if (error === undefined && !signal.aborted) error = await call("GET", "/session").then(unreachable, failureOf);
      if (!signal.aborted && onEnd(error ?? null) !== false) setTimeout(open, RECONNECT_MS);
    };
  }
  signal.addEventListener("abort", () => socket?.close());
  open();
  return (/** @type {unknown} */ message) => {
    if (socket?.readyState === WebSocket.OPEN) socket.send(JSON.stringify(message));
  };
}

/**
 * Follows a stream of JSON lines. After each `onOpen` the stream starts from its beginning.
 * @param {string} address
 * @param {AbortSignal} signal
 * @param {Omit<Handlers, "onBytes"> & { onItem: (item: any) => void }} handlers
 */
export function followLines(address, signal, { onOpen, onItem, onEnd }) {
  let take = lineReader(onItem);
  const restart = () => {
    take = lineReader(onItem);
    onOpen();
  };
  follow(address, signal, { onOpen: restart, onBytes: (bytes) => take(bytes), onEnd });
}
