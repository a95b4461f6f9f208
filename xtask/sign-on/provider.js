// Runs the identity provider of `cargo xtask sign-on`: oidc-provider with its own pages for login and consent.
//
//     node provider.js RS256|ES256 token|userinfo
//
// Each start has a new signing key. The second argument says where the claims of a user appear. These files are in the
// current folder:
//
// - provider.pem and provider.key: the certificate for localhost.
// - client-secret: the secret of the clients `blixard`, `form` and `web`. The client `public` has none.
// - traits: words for what other providers do, which `actLikeOthers` describes.
// - changes.json: claims, or `alg`, that each ID token gets before it is signed.
// - secrets: each token and code that the provider has given out, one per line.

import { createHash, generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { appendFileSync, readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

/** @typedef {Record<string, unknown>} Claims */

const PORT = 9000;
const ISSUER = `https://localhost:${PORT}`;
/** @type {Record<string, string[]>} */
const GROUPS = { ada: ["staff", "shop"], bob: ["staff"] };

const [algorithm, placeOfClaims] = /** @type {["RS256" | "ES256", string]} */ (process.argv.slice(2));
const kid = randomUUID();
const { privateKey } =
  algorithm === "RS256"
    ? generateKeyPairSync("rsa", { modulusLength: 2048 })
    : generateKeyPairSync("ec", { namedCurve: "P-256" });

/**
 * Returns an ID token with these claims and the changes of the scenario.
 * @param {Claims} claims
 * @returns {string}
 */
function signToken(claims) {
  const { alg = algorithm, ...changes } = JSON.parse(readFileSync("changes.json", "utf8"));
  const parts = [{ alg, kid }, { ...claims, ...changes }];
  const signed = parts.map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
  if (alg === "none") {
    return `${signed}.`;
  }
  const signature = sign("sha256", Buffer.from(signed), { key: privateKey, dsaEncoding: "ieee-p1363" });
  return `${signed}.${signature.toString("base64url")}`;
}

const client = {
  grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
  redirect_uris: ["https://localhost:8443/login/callback"],
  id_token_signed_response_alg: algorithm,
};
const secret = readFileSync("client-secret", "utf8").trim();
const provider = new Provider(ISSUER, {
  clients: [
    { ...client, client_id: "blixard", client_secret: secret },
    { ...client, client_id: "form", client_secret: secret, token_endpoint_auth_method: "client_secret_post" },
    { ...client, client_id: "web", client_secret: secret, grant_types: ["authorization_code"] },
    { ...client, client_id: "public", token_endpoint_auth_method: "none" },
  ],
  jwks: { keys: [{ ...privateKey.export({ format: "jwk" }), kid }] },
  cookies: { keys: [randomUUID()] },
  claims: { openid: ["sub"], profile: ["preferred_username"], groups: ["groups"] },
  // Without userinfo, the provider puts all claims into the ID token.
  features: { deviceFlow: { enabled: true }, userinfo: { enabled: placeOfClaims === "userinfo" } },
  findAccount: (/** @type {unknown} */ _context, /** @type {string} */ name) => ({
    accountId: name,
    claims: () => ({ sub: name, preferred_username: name, groups: GROUPS[name] }),
  }),
});

provider.use(async (/** @type {any} */ context, /** @type {() => Promise<void>} */ next) => {
  if (context.path === "/ci-token") {
    // A CI service gives its jobs a token for the audience that they name.
    const exp = Math.floor(Date.now() / 1000) + 600;
    context.body = signToken({ iss: ISSUER, sub: "job", repository: "acme/shop", aud: context.query.audience, exp });
    appendFileSync("secrets", `${context.body}\n`);
    return;
  }

  await next();
  const answer = context.body ?? {};
  // Without changes, the node gets the token as the provider has made it.
  if (answer.id_token && readFileSync("changes.json", "utf8").trim() !== "{}") {
    answer.id_token = signToken(JSON.parse(Buffer.from(answer.id_token.split(".")[1], "base64url").toString()));
  }
  for (const given of [answer.id_token, answer.access_token, answer.device_code, context.oidc?.params?.code]) {
    if (given) {
      appendFileSync("secrets", `${given}\n`);
    }
  }
});

/** The challenge of PKCE that the last request for a device code had. */
let deviceChallenge = "";

/**
 * Replaces answers by those of other providers:
 *
 * - `pkce`: the device flow needs PKCE, as with a client of Keycloak that requires it.
 * - `form-only`: a secret in a header is not read, as in Dex's device flow.
 * - `userinfo-down`: the endpoint userinfo is overloaded.
 * @param {any} context
 * @param {() => Promise<void>} next
 */
async function actLikeOthers(context, next) {
  const traits = readFileSync("traits", "utf8");
  /** @type {(status: number, error: string) => void} */
  const refuse = (status, error) => {
    context.status = status;
    context.body = { error };
  };
  if (traits.includes("userinfo-down") && context.path === "/me") {
    return refuse(503, "temporarily_unavailable");
  }
  if (traits.includes("form-only") && context.get("authorization").startsWith("Basic")) {
    return refuse(401, "invalid_client");
  }

  await next();
  const form = context.oidc?.body ?? {};
  if (traits.includes("pkce") && context.path === "/device/auth") {
    deviceChallenge = form.code_challenge;
    if (form.code_challenge_method !== "S256") {
      refuse(400, "invalid_request");
    }
  }
  const challenge = createHash("sha256").update(form.code_verifier ?? "").digest("base64url");
  if (traits.includes("pkce") && form.device_code && challenge !== deviceChallenge) {
    refuse(400, "invalid_grant");
  }
}
provider.use(actLikeOthers);

const certificate = { cert: readFileSync("provider.pem"), key: readFileSync("provider.key") };
createServer(certificate, provider.callback()).listen(PORT, "127.0.0.1");
