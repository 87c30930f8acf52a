/** Client certificates: which pass the TLS handshake, and what the `connect` handler receives. */
import assert from "node:assert/strict";
import { X509Certificate } from "node:crypto";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import https from "node:https";
import { after, test } from "node:test";

import { Application } from "../../../../tools/js/application.js";
import { logged, upgradeStatus, urlWith } from "../../../../tools/js/bearer.js";
import { certificate } from "../../../../tools/js/certificates.js";
import { clientUrl } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";

const application = await Application.start("chat");
after(() => application.stop());

const authority = certificate("authority", { isAuthority: true });
const [ann, stranger] = [
  certificate("ann", { by: authority }),
  certificate("stranger"),
];
const REFUSED = /alert|ECONNRESET|EPIPE|socket hang up/;

function start(t, mode, file) {
  const toml = `tls_client_certificates = "${mode}"\n${file ? `tls_client_ca = "${file}"` : ""}\n${application.toml("chat")}`;
  return Gateway.start(t, { toml, secured: true });
}

const trusting = (gateway) => ({
  ca: readFileSync(gateway.trust.SSL_CERT_FILE),
});

/** Connects, and returns the certificates that the official middleware hands to the application. */
async function told(gateway, options = {}) {
  assert.equal(
    await upgradeStatus(await clientUrl(gateway.endpoint), {
      ...trusting(gateway),
      ...options,
    }),
    101,
  );
  return application.of("chat", "connect").at(-1).clientCertificates;
}

const only = ({ cert }) => [
  {
    thumbprint: new X509Certificate(cert).fingerprint.replaceAll(":", ""),
    content: cert.trim(),
  },
];

/** Whether the second of two connections resumes the TLS session of the first. */
async function resumes(gateway, maxVersion) {
  const agent = new https.Agent({ ...trusting(gateway), ...ann, maxVersion });
  const isReused = async () => {
    const [response] = await once(
      https.get(`${gateway.endpoint}/livez`, { agent }),
      "response",
    );
    return response.resume().socket.isSessionReused();
  };
  await isReused();
  return isReused();
}

test("off: no certificate is requested, and TLS sessions are resumed", async (t) => {
  const gateway = await start(t, "off");
  assert.deepEqual(await told(gateway, ann), []);
  assert.equal(await resumes(gateway), true);
});

test("optional without CAs: the handler gets any certificate, but not one that is only appended", async (t) => {
  const gateway = await start(t, "optional");
  assert.deepEqual(await told(gateway), []);
  assert.deepEqual(
    await told(gateway, { ...stranger, cert: stranger.cert + ann.cert }),
    only(stranger),
  );
});

for (const mode of ["optional", "required"]) {
  test(`${mode} with CAs: only certificates that they issued are accepted, on every connection`, async (t) => {
    const gateway = await start(t, mode, authority.file);
    const intermediate = certificate("intermediate", {
      by: authority,
      isAuthority: true,
    });
    const bob = certificate("bob", { by: intermediate });
    for (const maxVersion of ["TLSv1.2", "TLSv1.3"]) {
      assert.deepEqual(await told(gateway, { ...ann, maxVersion }), only(ann));
      await assert.rejects(told(gateway, { ...stranger, maxVersion }), REFUSED);
      if (mode === "optional")
        assert.deepEqual(await told(gateway, { maxVersion }), []);
      else await assert.rejects(told(gateway, { maxVersion }), REFUSED);
      assert.equal(await resumes(gateway, maxVersion), false);
    }
    assert.deepEqual(
      await told(gateway, { ...bob, cert: bob.cert + intermediate.cert }),
      only(bob),
    );
    await assert.rejects(
      told(
        gateway,
        certificate("server", { by: authority, usage: "serverAuth" }),
      ),
      REFUSED,
    );
    assert.equal(
      await upgradeStatus(urlWith(gateway, ""), {
        ...trusting(gateway),
        ...ann,
      }),
      401,
      "a token is still needed",
    );
  });
}

test("a changed CA file is loaded without a restart, and an invalid one is ignored", async (t) => {
  const old = certificate("old", { isAuthority: true });
  const bob = certificate("bob", { by: old });
  const gateway = await start(t, "required", old.file);
  const hurry = setInterval(() => gateway.process?.child.kill("SIGHUP"), 200);
  t.after(() => clearInterval(hurry));
  writeFileSync(old.file, "garbage");
  await logged(gateway, "WARN", "tls_client_ca: no certificate in");
  assert.deepEqual(await told(gateway, bob), only(bob));
  await assert.rejects(told(gateway, ann), REFUSED);
  writeFileSync(old.file, authority.cert);
  await logged(gateway, "tls_client_ca reloaded");
  assert.deepEqual(await told(gateway, ann), only(ann));
  await assert.rejects(told(gateway, bob), REFUSED);
  await assert.rejects(told(gateway), REFUSED);
});
