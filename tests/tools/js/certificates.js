/**
 * Certificates, made by the openssl command.
 */
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import os from "node:os";
import path from "node:path";

const folder = mkdtempSync(path.join(os.tmpdir(), "oncewire-certificates-"));
process.on("exit", () => rmSync(folder, { recursive: true, force: true }));

/** A certificate for 127.0.0.1 and `host`, and its key, as `node:tls` takes them. `by` signs it; without that it signs itself. */
export function certificate(
  name,
  { by, isAuthority = false, usage = "clientAuth", host } = {},
) {
  const own = mkdtempSync(path.join(folder, name));
  const [file, keyFile] = [
    path.join(own, "cert.pem"),
    path.join(own, "key.pem"),
  ];
  const openssl = (words, ...more) =>
    execFileSync("openssl", [...words.split(" "), ...more], {
      cwd: own,
      stdio: "pipe",
    });
  const names = host ? `IP:127.0.0.1,DNS:${host}` : "IP:127.0.0.1";
  const extensions = isAuthority
    ? "basicConstraints=critical,CA:true"
    : `subjectAltName=${names}\nextendedKeyUsage=${usage}`;
  writeFileSync(path.join(own, "extensions"), extensions);
  // The curve's encoding and the digest are named for LibreSSL, which macOS has.
  const key =
    "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -pkeyopt ec_param_enc:named_curve";
  openssl(
    `req -new ${key} -nodes -subj /CN=${name} -keyout key.pem -out request`,
  );
  const signer = by
    ? ["-CA", by.file, "-CAkey", by.keyFile, "-CAcreateserial"]
    : ["-signkey", keyFile];
  openssl(
    "x509 -req -sha256 -in request -extfile extensions -days 2 -out cert.pem",
    ...signer,
  );
  return {
    file,
    keyFile,
    cert: readFileSync(file, "utf8"),
    key: readFileSync(keyFile, "utf8"),
  };
}
