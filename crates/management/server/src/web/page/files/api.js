// Requests to the daemon.

/**
 * A value that lasts as long as this tab, or that all tabs share until it is removed. Several daemons can be behind one proxy, each at its own path.
 * @param {string} name
 */
function kept(name) {
  const key = `ringfence-${name} ${location.pathname}`;
  return {
    key,
    get: () => sessionStorage.getItem(key) ?? localStorage.getItem(key),
    /** @param {string | null} value */
    set: (value, isForAllTabs = false) => {
      const [chosen, other] = isForAllTabs ? [localStorage, sessionStorage] : [sessionStorage, localStorage];
      other.removeItem(key);
      if (value) chosen.setItem(key, value);
      else chosen.removeItem(key);
    },
  };
}

export const token = kept("token");

/** The tenant that the provider acts as. */
export const actingAs = kept("tenant");

/** The warnings that the user has accepted for the change that is being submitted. */
export const accepted = /** @type {Set<string>} */ (new Set());

/** Why a request failed. The status is 0 if there was no answer. */
export class Refusal extends Error {
  /**
   * @param {number} status
   * @param {{message: string, code?: string, advice?: string | null}} failure
   */
  constructor(status, failure) {
    super(failure.message);
    this.status = status;
    this.code = failure.code;
    this.advice = failure.advice;
    /** The change would cut guests off, and was not made. */
    this.isWarning = false;
  }
}

/** @param {unknown} error */
export const asRefusal = (error) =>
  (error instanceof Refusal ? error : new Refusal(400, { message: error instanceof Error ? error.message : String(error) }));

/**
 * Sends a request, and returns the text of the answer.
 * @param {Route} route
 * @param {unknown} given the parameters of the path, and those of the query or the body
 * @param {{seconds?: number, secret?: string | null, data?: Blob}} options how long to wait for a read, the token, and a body of plain bytes
 */
export async function send(route, given, { seconds = 30, secret = token.get(), data } = {}) {
  const [method, template] = route.split(" ");
  const rest = new Map(Object.entries(given ?? {}).filter(([, value]) => value !== undefined));
  let path = template.replace(/\{(\w+)\}/g, (_, name) => {
    const value = rest.get(name);
    rest.delete(name);
    // The browser would make another path of it, however it is escaped.
    if (/^\.{0,2}$/.test(value)) throw new Refusal(400, { message: `"${value}" cannot be used as a name here` });
    return encodeURIComponent(value);
  });
  const isRead = method === "GET";
  if ((isRead || data) && rest.size > 0) path += `?${new URLSearchParams([...rest])}`;
  const headers = new Headers(isRead ? {} : { "content-type": data ? "application/octet-stream" : "application/json" });
  if (secret) headers.set("authorization", `Bearer ${secret}`);
  if (actingAs.get()) headers.set("ringfence-tenant", `${actingAs.get()}`);
  let body = isRead ? null : JSON.stringify(Object.fromEntries(rest));
  // A proof has 64 bits, which is more than a number of JavaScript holds. `parse` keeps it as text.
  if (body && route === "POST /volumes/{volume}/keys/recover") body = body.replace(/"proof":"(\d+)"/, '"proof":$1');
  const signal = isRead ? AbortSignal.timeout(seconds * 1000) : null;
  const advice = isRead ? null : "the change may have been made; look before you try again";
  const request = () => fetch(`api/v1${path}`, { method, headers, body: data ?? body, signal });
  if (!isRead) headers.set("ringfence-stop-on-warning", "1");
  let response, text;
  try {
    response = await request();
    text = await response.text();
    if (!response.ok && response.headers.has("ringfence-warning") && accepted.has(JSON.parse(text).error.message)) {
      headers.delete("ringfence-stop-on-warning");
      response = await request();
      text = await response.text();
    }
  } catch {
    throw new Refusal(0, { message: "the daemon does not respond", advice });
  }
  if (response.ok) return text;
  if (response.headers.has("ringfence-warning")) {
    throw Object.assign(new Refusal(response.status, { message: JSON.parse(text).error.message }), { isWarning: true });
  }
  const isOurs = response.headers.get("content-type") === "application/json" && text.startsWith('{"error"');
  if (isOurs) throw new Refusal(response.status, JSON.parse(text).error);
  // A proxy that has stopped waiting does not stop the change.
  throw new Refusal(response.status, { message: `the server responded with status ${response.status}`, advice: response.status >= 500 ? advice : null });
}

/**
 * @param {Route} route
 * @param {string} text
 */
export function parse(route, text) {
  if (route === "GET /volumes/{volume}/keys/recovery") return JSON.parse(text.replace(/"proof":(\d+)/, '"proof":"$1"'));
  if (route !== "GET /events") return text ? JSON.parse(text) : null;
  const lines = text.split("\n").filter(Boolean).map((line) => JSON.parse(line));
  const failed = lines.find((line) => !line.event);
  if (failed) throw new Refusal(500, failed.error);
  return lines;
}

/**
 * Sends a request, and returns the answer.
 * @template {Route} R
 * @param {R} route
 * @param {Arguments<R>} given
 * @param {Parameters<typeof send>[2]} [options]
 * @returns {Promise<Reply<R>>}
 */
export const call = async (route, given, options) => parse(route, await send(route, given, options));
