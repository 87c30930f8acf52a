// Finds the program. An archive from scripts/package contains it, for one
// platform. In the registry, each platform's program is a package of its own.
"use strict";
// scripts/package adds the first field, and scripts/release the second.
const { bundledPlatform, optionalDependencies } = require("./package.json");

exports.binaryPath = function binaryPath() {
  const platform = `${process.platform}-${process.arch}`;
  return bundledPlatform ? inThisPackage(platform) : inDependency(platform);
};

function inThisPackage(platform) {
  if (platform !== bundledPlatform) {
    throw new Error(
      `this package has the oncewire program for ${bundledPlatform}, but this machine is ${platform}. ` +
        "Install an archive that was built for this platform, or use the container image or WSL on Windows.",
    );
  }
  return require.resolve("./bin/oncewire");
}

function inDependency(platform) {
  const name = `@oncewire/${platform}`;
  if (!(name in optionalDependencies)) {
    const known = Object.keys(optionalDependencies).join(", ");
    throw new Error(
      `there is no oncewire program for ${platform}, only ${known}. ` +
        "Use the container image, WSL on Windows, or build it from source.",
    );
  }
  try {
    return require.resolve(`${name}/bin/oncewire`);
  } catch (cause) {
    throw new Error(
      `the oncewire program is in the package ${name}, which is not installed. ` +
        "Install again on this machine, without --omit=optional or --no-optional.",
      { cause },
    );
  }
}
