"""The runner of the conformance suite. README.md describes the checks and the protocol of drivers."""
