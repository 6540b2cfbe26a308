# Runs the gate and all slow suites, and keeps their logs.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency: nightly

jobs:
  everything:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      # gate.yml explains the image and the options. The steps run as root, which several suites need.
      image: rust:1.100.1-bookworm
      options: --init --privileged --shm-size 2g --cgroupns host
    env:
      # The suite memory-limit creates its cgroups here, which needs the runner's cgroup namespace.
      CGROUP_PARENT: /sys/fs/cgroup
    steps:
      - uses: actions/checkout@v6
        with:
          # The upgrade suite builds the released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install the tools of the Kubernetes suites
        run: |
          apt-get update -q
          apt-get install -y --no-install-recommends bubblewrap buildah dnsmasq-base iproute2 procps
          micromamba create --yes --prefix /opt/kubernetes --override-channels --channel conda-forge \
            kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-node=1.34 docker-compose
          # The suites need etcd 3.5. Debian 12 has 3.4.
          curl -fsSL -o /tmp/etcd.tar.gz https://github.com/etcd-io/etcd/releases/download/v3.5.16/etcd-v3.5.16-linux-amd64.tar.gz
          tar -xf /tmp/etcd.tar.gz -C /opt/kubernetes/bin --strip-components 1
          echo /opt/kubernetes/bin >>"$GITHUB_PATH"
      # The step times out before the job, so that the logs are still uploaded.
      - run: make everything
        timeout-minutes: 340
      - if: always()
        uses: actions/upload-artifact@v6
        with:
          name: everything
          path: target/everything/
          retention-days: 14
