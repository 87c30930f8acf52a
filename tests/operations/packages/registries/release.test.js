/**
 * Makes a release with the commands of the release workflow, publishes it to registries on this machine, and installs it by name.
 */
import assert from "node:assert/strict";
import { copyFile, cp, readdir, rm } from "node:fs/promises";
import { test } from "node:test";

import { needs, temporaryFolder } from "../../support/programs.js";
import { repositoryFile } from "../../../tools/js/processes.js";
import {
  job,
  packageAllPlatforms,
  PASSWORD,
  PLATFORMS,
  Registries,
  RELEASE,
  REPOSITORY,
  VERSION,
} from "./support.js";

const PLATFORM_PACKAGES = PLATFORMS.map(({ name }) => `@oncewire/${name}`);
const FILES_URL = `https://github.com/${REPOSITORY}/blob/v${VERSION}`;

const PYTHON_SENDER = `
from oncewire_client import Hub

hub = Hub("chat")
hub.publish("lobby", "hello from Python")
print(hub.client_url(user="ann", roles=["webpubsub.joinLeaveGroup"]))
`;

const JAVASCRIPT_READER = `
import { OncewireClient } from "oncewire-client";

const client = new OncewireClient({ getUrl: () => process.argv[2] });
await client.start();
for await (const message of client.group("lobby", { rewind: 1 })) {
  console.log(message.data.text);
  break;
}
await client.close();
`;

test("the tag must fit each package's version and the changelog", async (t) => {
  const clone = await job(t);
  const versioned = [
    "clients/typescript/package.json",
    "clients/python/pyproject.toml",
    "deploy/helm/Chart.yaml",
  ];
  const formats = [
    "src/store/embedded/directory/version.rs",
    "src/store/nats/layout.rs",
    "core/src/log/records/mod.rs",
  ];
  for (const file of [...versioned, ...formats, "Cargo.toml", "scripts"]) {
    await cp(repositoryFile(file), `${clone.cwd}/${file}`, { recursive: true });
  }
  const check = (tag = `v${VERSION}`) =>
    clone.run(`scripts/release check "${tag}"`);
  await check("");
  await assert.rejects(check(), /lacks directory-\d+-layout-\d+-records-\d+:/);
  await clone.write(formats[0], "pub const DIRECTORY_VERSION: u64 = 21;\n");
  await clone.write(formats[1], "");
  await assert.rejects(check(), /has no constant NATS_LAYOUT_VERSION/);
  await clone.write(formats[1], "pub const NATS_LAYOUT_VERSION: u64 = 17;\n");
  await clone.write(formats[2], "pub const RECORD_VERSION: u8 = 5;\n");
  const folder = "tests/upgrade/releases/directory-21-layout-17";
  await clone.run(`mkdir -p docs ${folder}-records-4`);
  await assert.rejects(check(), /lacks directory-21-layout-17-records-5:/);
  await clone.run(`mkdir ${folder}-records-5`);
  await clone.write("docs/changelog.md", `## ${VERSION} (not tagged yet)\n`);
  await assert.rejects(check(), /needs the heading/);
  await clone.write("docs/changelog.md", `## ${VERSION} (2027-01-31)\n`);
  await check();
  await assert.rejects(check("v99.0.0"), /the tag is v99\.0\.0/);

  for (const file of versioned) {
    const text = await clone.read(file);
    await clone.write(file, text.replace(VERSION, "99.0.0"));
    await assert.rejects(check(), new RegExp(`${file} has the version 99`));
    await clone.write(file, text);
  }
});

test("a release", async (t) => {
  const [release, registries, runner] = await Promise.all([
    packageAllPlatforms(t),
    Registries.start(t),
    job(t),
  ]);
  await assert.rejects(
    registries.publishToNpm(t, release),
    /run scripts\/release assemble/,
  );
  await runner.run(`"${RELEASE}" assemble "${release}"`);
  // As from a machine whose locale sorts the names differently.
  await runner.run(`cd "${release}" && sort --output SHA256SUMS SHA256SUMS`);

  // The same version from a later build, which lacks an image.
  const rebuilt = await temporaryFolder(t);
  const later = { SOURCE_DATE_EPOCH: "2000000000" };
  await cp(release, rebuilt, { recursive: true });
  await rm(`${rebuilt}/oncewire-${VERSION}-image-arm64.tar`);
  await assert.rejects(
    registries.publishToNpm(t, rebuilt),
    /differ from SHA256SUMS/,
  );
  await runner.run(`"${RELEASE}" assemble "${rebuilt}"`, later);

  await t.test(
    "npm gets `oncewire` only after all platforms, and a repeat finishes the rest",
    async (t) => {
      await assert.rejects(
        registries.publishToNpm(t, release, "helper"),
        /E403/,
      );
      assert.ok(await registries.npmManifest(PLATFORM_PACKAGES[0]));
      assert.equal(await registries.npmManifest("oncewire"), undefined);

      const output = await registries.publishToNpm(t, release);
      assert.equal(
        output.match(/is published already/g).length,
        PLATFORMS.length - 1,
      );
      for (const name of [
        ...PLATFORM_PACKAGES,
        "oncewire",
        "oncewire-client",
      ]) {
        const manifest = await registries.npmManifest(name);
        assert.equal(manifest.license, "Apache-2.0");
        assert.equal(
          manifest.repository.url,
          `git+https://github.com/${REPOSITORY}.git`,
        );
      }
      await assert.rejects(
        registries.publishToNpm(t, rebuilt),
        /has @oncewire\/linux-x64@\S+ with other contents/,
      );
    },
  );

  await t.test(
    "the index gets the wheels, and a repeat finishes the rest",
    async (t) => {
      const index = `${registries.folder}/wheels`;
      const wheels = (await readdir(release)).filter((name) =>
        name.endsWith(".whl"),
      );
      await copyFile(`${release}/${wheels[0]}`, `${index}/${wheels[0]}`);
      assert.match(
        await registries.publishToPypi(t, release, "oncewire"),
        /already exists/,
      );
      await registries.publishToPypi(t, release, "oncewire-client");
      assert.deepEqual(await readdir(index), wheels);
      await assert.rejects(
        registries.publishToPypi(t, rebuilt, "oncewire-client"),
        /do not match/,
      );

      // The client's dependencies, and the pip that pipx installs for itself.
      await runner.run(
        `"\${PYTHON:-python3}" -m pip download --dest "${index}" pip "${release}"/oncewire_client-*.whl`,
        {
          PIP_CONSTRAINT: repositoryFile("clients/python/requirements.txt"),
        },
      );
    },
  );

  for (const command of ["npx oncewire", "pipx run oncewire"]) {
    await t.test(`${command} starts the demo`, async (t) => {
      const user = await registries.newcomer(t);
      const connectionString = await user.startDemo(command);
      const response = await fetch(/http:[^;]+/.exec(connectionString)[0]);
      assert.match(await response.text(), /<title>Oncewire/);
    });
  }

  await t.test(
    "the clients install by name, and one reads the other's message",
    async (t) => {
      await registries.mirror(
        t,
        repositoryFile("clients/typescript/node_modules/ws"),
      );
      const user = await registries.newcomer(t);
      await user.run("npm init -y && npm install oncewire oncewire-client");
      await user.run(
        "python3 -m venv .venv && .venv/bin/pip install oncewire-client",
      );
      const connectionString = await user.startDemo("npx oncewire");
      await user.write("send.py", PYTHON_SENDER);
      await user.write("read.mjs", JAVASCRIPT_READER);
      const output = await user.run(
        'node read.mjs "$(.venv/bin/python send.py)"',
        { ONCEWIRE_CONNECT: connectionString },
      );
      assert.equal(output, "hello from Python\n");

      const metadata = `.venv/lib/*/site-packages/oncewire_client-${VERSION}.dist-info`;
      const folders = ["oncewire", "oncewire-client", "@oncewire/*"].map(
        (name) => `node_modules/${name}`,
      );
      const read = (file) =>
        user.run(`cat ${file}`, { PATH: process.env.PATH });
      for (const file of [
        ...folders.map((folder) => `${folder}/LICENSE`),
        `${metadata}/licenses/LICENSE`,
      ]) {
        assert.match(await read(file), /Apache License/);
      }
      for (const file of [
        ...folders.map((folder) => `${folder}/README.md`),
        `${metadata}/METADATA`,
      ]) {
        const text = await read(file);
        assert.ok(text.includes(`](${FILES_URL}/`), text);
        assert.doesNotMatch(text, /\]\((?!https:)|not published|Private ::/);
      }
    },
  );

  await t.test("one lock file serves all platforms", async (t) => {
    const user = await registries.newcomer(t);
    await user.run("npm init -y && npm install --package-lock-only oncewire");
    const { packages } = JSON.parse(await user.read("package-lock.json"));
    assert.deepEqual(Object.keys(packages), [
      "",
      ...[...PLATFORM_PACKAGES.toSorted(), "oncewire"].map(
        (name) => `node_modules/${name}`,
      ),
    ]);
    const version = (os, cpu) => {
      const pretend = `Object.defineProperties(process, { platform: { value: '${os}' }, arch: { value: '${cpu}' } })`;
      return user.run(
        `node --import "data:text/javascript,${pretend}" node_modules/.bin/oncewire --version`,
      );
    };

    await user.run("npm ci --os=darwin --cpu=arm64");
    assert.deepEqual(await readdir(`${user.cwd}/node_modules/@oncewire`), [
      "darwin-arm64",
    ]);
    assert.equal(
      await version("darwin", "arm64"),
      `oncewire ${VERSION} for darwin-arm64\n`,
    );

    await user.run("npm ci --os=win32 --cpu=x64");
    await assert.rejects(
      version("win32", "x64"),
      /^oncewire: there is no oncewire program for win32-x64, .* WSL/m,
    );

    await user.run("npm ci --omit=optional");
    const advice =
      /the package @oncewire\/\S+, which is not installed.* --omit=optional/;
    await assert.rejects(user.run("npx oncewire dev"), advice);
    // The module still loads, since a test may bring its own program.
    assert.match(
      await user.run(
        `node --eval 'require("oncewire").startGateway().catch(console.log)'`,
      ),
      advice,
    );
  });

  await t.test(
    "the image has both architectures, and the chart names it",
    needs("docker-registry", "helm", "skopeo"),
    async (t) => {
      const { host, shell } = await registries.startOci(t);
      const login = {
        OCI_USER: "owner",
        OCI_PASSWORD: PASSWORD,
        GITHUB_REPOSITORY: REPOSITORY,
      };
      const publish = (folder, variables) =>
        shell.run(`"${RELEASE}" oci "${folder}" ${host}/Some-Owner`, {
          ...login,
          ...variables,
        });
      await assert.rejects(
        publish(release, { OCI_PASSWORD: "wrong" }),
        /invalid username\/password/,
      );
      await publish(release);
      assert.equal(
        (await publish(release)).match(/is published already/g).length,
        2,
      );
      await assert.rejects(
        publish(rebuilt),
        /some-owner\/oncewire:\S+ with other contents/,
      );
      await assert.rejects(
        publish(release, later),
        /charts\/oncewire:\S+ with other contents/,
      );

      const chart = `oci://${host}/some-owner/charts/oncewire`;
      const manifests = await shell.run(
        `helm template chat ${chart} --username owner --password ${PASSWORD} --set publicUrl=https://chat.example.com`,
      );
      const image = /image: "(.*)"/.exec(manifests)[1];
      assert.equal(image, `${host}/some-owner/oncewire:${VERSION}`);

      const pulls = [
        [image, "amd64", "linux-x64"],
        [`${host}/some-owner/oncewire`, "arm64", "linux-arm64"],
      ];
      for (const [name, architecture, platform] of pulls) {
        const skopeo = `skopeo --insecure-policy --override-arch ${architecture}`;
        await shell.run(
          `${skopeo} copy --src-creds owner:${PASSWORD} docker://${name} dir:${platform}`,
        );
        const { layers } = JSON.parse(
          await shell.read(`${platform}/manifest.json`),
        );
        const layer = `${platform}/${layers[0].digest.replace("sha256:", "")}`;
        assert.equal(
          await shell.run(`tar -xf ${layer} && usr/bin/oncewire`),
          `oncewire ${VERSION} for ${platform}\n`,
        );
      }
    },
  );
});
