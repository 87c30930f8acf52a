/** The kit: it starts a gateway, and runs the scenarios and then the random test. */
import { Deployment } from "../../tools/js/deployment.js";
import { GatewayFault } from "../../tools/js/gateway_log.js";
import { inParallel } from "../../tools/js/waiting.js";
import { SCENARIOS } from "../scenarios/index.js";
import { Adapter } from "../world/adapter.js";
import { KINDS, play } from "../world/kinds.js";
import { Trial } from "../world/trial.js";
import { CONFIG, World } from "../world/world.js";
import { mixFaults, mixesFor } from "./mix.js";
import { parseOptions, USAGE } from "./options.js";
import { Report } from "./report.js";
import { inScope } from "./scope.js";
import { Stage } from "./stage.js";
import { useOwnTmpdir } from "./temporary.js";

const STATUS = { passed: 0, failed: 1, unusable: 2 };
const ROUNDS = 2;

class Kit {
  #options;
  #report;
  #deployment;
  #gateways = [];
  #features;
  #userCount = 0;

  constructor(options) {
    this.#options = options;
    this.#report = new Report(options);
  }

  /** Returns true if the client passes. */
  async run(t) {
    const { only, transport } = this.#options;
    await this.#askForFeatures();
    if (this.#report.hasFailures) return this.#report.finish();
    if (transport && !this.#features.includes(transport)) {
      throw new Error(`the adapter's hello lacks the feature ${transport}`);
    }

    this.#deployment = await this.#deploy(t);
    if (!only || only === "scenarios") await this.#runScenarios();
    // A client that breaks a rule would fail here too, with a longer trace.
    if (only !== "scenarios" && !this.#report.hasFailures) {
      if (only !== "mixes") await this.#runWorlds();
      await this.#runMixes();
    }
    return this.#report.finish();
  }

  /** An adapter that can't even say hello fails once, and not in each scenario. */
  async #askForFeatures() {
    const { command, patienceMs } = this.#options;
    const trial = new Trial(patienceMs);
    await this.#attempt({ name: "the adapter starts" }, trial, async (t) => {
      const adapter = new Adapter(trial, command, () => {});
      t.after(() => adapter.kill());
      this.#features = await adapter.greeted();
    });
  }

  get #protocols() {
    const { protocol } = this.#options;
    const hasBoth = this.#features.includes("protobuf");
    if (protocol === "protobuf" && !hasBoth) {
      throw new Error("the adapter's hello lacks the feature protobuf");
    }
    if (protocol) return [protocol];
    return hasBoth ? ["json", "protobuf"] : ["json"];
  }

  async #deploy(t) {
    const { gateway: program, gatewayCount } = this.#options;
    const options = { toml: CONFIG, program };
    const deployment = await Deployment.start(t, gatewayCount, options);
    this.#gateways.push(...deployment.gateways);
    return deployment;
  }

  async #runScenarios() {
    const { level, rules, jobs } = this.#options;
    const runs = [];
    for (const scenario of SCENARIOS) {
      if (scenario.level > level) continue;
      if (scenario.needs && !scenario.needs(this.#features)) continue;
      if (rules.length > 0 && !rules.includes(scenario.rule)) continue;
      for (const protocol of this.#protocols) runs.push({ scenario, protocol });
    }
    for (const rule of rules) {
      if (runs.some(({ scenario }) => scenario.rule === rule)) continue;
      throw new Error(`rule ${rule} needs a feature that the adapter lacks`);
    }
    await inParallel(runs, jobs, (run) => this.#runScenario(run));
  }

  async #runScenario({ scenario, protocol }) {
    const { rule, title, run } = scenario;
    const user = `s${++this.#userCount}`;
    const options = { ...this.#options, protocol };
    const stage = new Stage(this.#deployment.gateways, user, options);
    const name = `${rule} ${title} (${protocol})`;
    const repeat = `--rule ${rule} --protocol ${protocol}`;
    await this.#attempt({ name, rule, repeat }, stage, async (t) => {
      await stage.prepare(t);
      await run(stage);
      await stage.finish();
    });
  }

  async #runWorlds() {
    const { level, jobs } = this.#options;
    const runs = [];
    for (const kind of KINDS) {
      if (kind.level > level) continue;
      if (kind.isConsumer && !this.#features.includes("store")) continue;
      for (const protocol of this.#protocols) runs.push({ ...kind, protocol });
    }
    await inParallel(runs, jobs, (kind) =>
      inScope((t) => this.#runWorld(t, kind)),
    );
  }

  async #runWorld(outer, kind) {
    const { command, level, seed, patienceMs, transport } = this.#options;
    const user = `w${++this.#userCount}`;
    let deployment = this.#deployment;
    if (kind.needsOwnGateways) deployment = await this.#deploy(outer);
    const name = `random test with ${kind.name} (${kind.protocol})`;
    const world = new World(deployment, user, `${seed} ${name}`, patienceMs);
    const repeat = `--only random --protocol ${kind.protocol} --seed ${seed}`;
    await this.#attempt({ name, repeat }, world, async (t) => {
      await world.prepare(t, command, { level, transport, showsFrames: true });
      await play(world, kind, ROUNDS);
    });
  }

  async #runMixes() {
    const { level, jobs } = this.#options;
    const runs = mixesFor(level, this.#features).flatMap((mix) =>
      this.#protocols.map((protocol) => ({ mix, protocol })),
    );
    await inParallel(runs, jobs, (run) => this.#runMix(run));
  }

  async #runMix({ mix, protocol }) {
    const { seed, level } = this.#options;
    const user = `m${++this.#userCount}`;
    const options = { ...this.#options, protocol };
    const stage = new Stage(this.#deployment.gateways, user, options);
    const name = `every message or a gap, ${mix.name} (${protocol})`;
    const repeat = `--only mixes --protocol ${protocol} --seed ${seed}`;
    await this.#attempt({ name, repeat }, stage, async (t) => {
      await stage.prepare(t);
      const counts = await mixFaults(stage, mix, `${seed} ${name}`, level);
      stage.note(`${counts.needless} of ${counts.gaps} gaps were needless`);
    });
  }

  /** Reports before the cleanups, which would add to the trace. */
  #attempt(test, trial, work) {
    return inScope(async (t) => {
      try {
        await work(t);
        this.#report.pass(test, trial.trace);
      } catch (error) {
        // A broken gateway can fail a correct client, so it ends the run without a verdict.
        for (const gateway of this.#gateways) gateway.log.check();
        this.#report.fail(test, trial.trace, error);
      }
    });
  }
}

async function main() {
  let options;
  try {
    options = parseOptions(process.argv.slice(2));
  } catch (error) {
    console.error(`run: ${error.message}\nTry run --help.`);
    return STATUS.unusable;
  }
  if (!options) {
    console.log(USAGE);
    return STATUS.passed;
  }
  try {
    useOwnTmpdir();
    const hasPassed = await inScope((t) => new Kit(options).run(t));
    return hasPassed ? STATUS.passed : STATUS.failed;
  } catch (error) {
    console.error(`run: ${error.message}`);
    if (error instanceof GatewayFault) {
      console.error(
        "run: this is a fault of the gateway, not of the client. Please report it.",
      );
    }
    return STATUS.unusable;
  }
}

const status = await main();
// A failed test may have left a timer behind. The callback comes when a pipe has taken all output.
process.stdout.write("", () => process.exit(status));
