/**
 * Generators with their default options, for which CI has no time. The test of the Go guide has oapi-codegen.
 */
import { test } from "node:test";

import { QUICK_BUILD, withoutGo } from "./go_toolchain.js";
import { BUILD_PATIENCE_MS, Reader } from "../../tools/js/reader.js";
import {
  callEveryOperation,
  copyDriver,
  DESCRIPTION,
} from "./every_operation.js";

const OGEN = "v1.27.0";
const OPENAPI_GENERATOR = "7.27.0";
const DEPENDENCY_PLUGIN =
  "org.apache.maven.plugins:maven-dependency-plugin:3.11.0";

function build(reader, commands) {
  return reader
    .runPrinted(commands, { env: QUICK_BUILD })
    .done(BUILD_PATIENCE_MS);
}

/** Generates a client with openapi-generator, into the folder `client`. */
function generate(reader, language) {
  return build(
    reader,
    `mvn -B -q ${DEPENDENCY_PLUGIN}:copy -Dartifact=org.openapitools:openapi-generator-cli:${OPENAPI_GENERATOR} -DoutputDirectory=.
java -jar openapi-generator-cli-${OPENAPI_GENERATOR}.jar generate -g ${language} -i "${DESCRIPTION}" -o client`,
  );
}

test("the client of ogen", { skip: withoutGo }, async (t) => {
  const reader = await Reader.start(t);
  await copyDriver(reader, "driver.go", "driver_ogen.go");
  await build(
    reader,
    `go mod init driver
go run github.com/ogen-go/ogen/cmd/ogen@${OGEN} "${DESCRIPTION}"
go get github.com/ogen-go/ogen@${OGEN}
go mod tidy
go build`,
  );
  await callEveryOperation(t, reader, "./driver");
});

test("the Go client of openapi-generator", { skip: withoutGo }, async (t) => {
  const reader = await Reader.start(t);
  await generate(reader, "go");
  await copyDriver(reader, "driver.go", "driver_openapi_generator.go");
  await build(reader, "go mod init driver; go work init . client; go build");
  await callEveryOperation(t, reader, "./driver");
});

test("the Java client of openapi-generator", async (t) => {
  const reader = await Reader.start(t);
  await generate(reader, "java");
  await copyDriver(reader, "Driver.java");
  await build(
    reader,
    `mvn -B -q -f client ${DEPENDENCY_PLUGIN}:copy-dependencies -DincludeScope=compile
javac -cp 'client/target/dependency/*' -sourcepath client/src/main/java -d classes Driver.java`,
  );
  await callEveryOperation(
    t,
    reader,
    "java -cp 'classes:client/target/dependency/*' Driver",
  );
});
