// Requests to the node, and the token that they carry.

const KEY = "marble-token";
const TIMEOUT_MS = 6000;

export class Unauthenticated extends Error {}

// Fires "change" when the viewer signs in or out.
export const session = new EventTarget();

export const token = () => sessionStorage.getItem(KEY);

export const setToken = (text) => {
  if (text) sessionStorage.setItem(KEY, text);
  else sessionStorage.removeItem(KEY);
  session.dispatchEvent(new Event("change"));
};

// The JSON at `path`. With a `body` the request is a POST.
export const ask = async (path, parameters = {}, body = undefined) => {
  // A header cannot carry other characters, such as curly quotes, and no token has them.
  if (/[^\x20-\x7e]/.test(token() ?? "")) throw new Unauthenticated("The token was not accepted.");
  const answer = await fetch(`${path}?${new URLSearchParams(parameters)}`, {
    method: body === undefined ? "GET" : "POST",
    headers: token() ? { Authorization: `Bearer ${token()}` } : {},
    body,
    cache: "no-store",
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  if (answer.status === 401) throw new Unauthenticated(token() ? "The token was not accepted." : "This node asks for a token.");
  const said = await answer.json();
  if (!answer.ok) throw new Error(said.error ?? `The node answered ${answer.status}.`);
  return said;
};
