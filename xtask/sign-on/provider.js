// Runs the identity provider of `cargo xtask sign-on`: oidc-provider with its own pages for login and consent.
//
//     node provider.js RS256|ES256 token|userinfo
//
// Each start has a new signing key. The second argument says where the claims of a user appear. These files are in the
// current folder:
//
// - provider.pem and provider.key: the certificate for localhost.
// - client-secret: the secret of the client `blixard`. The client `public` has none.
// - changes.json: claims, or `alg`, that each ID token gets before it is signed.
// - secrets: each token and code that the provider has given out, one per line.

import { generateKeyPairSync, randomUUID, sign } from "node:crypto";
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
const provider = new Provider(ISSUER, {
  clients: [
    { ...client, client_id: "blixard", client_secret: readFileSync("client-secret", "utf8").trim() },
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
  for (const secret of [answer.id_token, answer.access_token, answer.device_code, context.oidc?.params?.code]) {
    if (secret) {
      appendFileSync("secrets", `${secret}\n`);
    }
  }
});

const certificate = { cert: readFileSync("provider.pem"), key: readFileSync("provider.key") };
createServer(certificate, provider.callback()).listen(PORT, "127.0.0.1");
