// Runs the program in UNDERSTUDY_BINARY as a command or as a server.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { promisify } from "node:util";

const binary = process.env.UNDERSTUDY_BINARY;
// The program would take other variables with this prefix for its settings.
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("UNDERSTUDY_")));

export async function command(args, cwd) {
  return (await promisify(execFile)(binary, args, { env, cwd })).stdout;
}

/** Starts a server, and waits until its output on `stream` matches `ready`. `timeout` ends a server that a test has leaked. */
export async function startServer(args, ready, cwd, stream = "stdout") {
  const child = spawn("timeout", ["-k", "5", "600", binary, ...args], { env, cwd, stdio: ["ignore", "pipe", "pipe"] });
  const exited = once(child, "exit");
  let [stdout, stderr] = ["", ""];
  child.stderr.on("data", (data) => (stderr = (stderr + data).slice(-4096)));
  await new Promise((resolve, reject) => {
    child.stdout.on("data", (data) => (stdout += data));
    child[stream].on("data", () => ready.test({ stdout, stderr }[stream]) && resolve());
    exited.then(() => reject(new Error(`understudy ${args[0]} ended: ${stderr}`)), reject);
  });
  const stop = async () => {
    child.kill();
    await exited;
  };
  return { stdout, stop };
}

/** Starts `understudy dev`, and returns its members with the endpoints of the manager and of the nodes. */
export async function startCluster() {
  const { stdout, stop } = await startServer(["dev", "--port-base", "0", "--output", "json"], /^}$/m);
  const { members } = JSON.parse(stdout);
  const [manager, ...nodes] = members.map((member) => member.endpoint);
  return { members, manager, nodes, stop };
}
