# Three managers and three nodes on one host, for development. See docs/operate/kubernetes.md.
# The cluster has no TLS, so its ports are published only on loopback.
name: understudy

x-container: &container
  image: ${IMAGE:-understudy:0.4}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *container
  restart: unless-stopped
  stop_grace_period: 30s

x-settings: &settings
  UNDERSTUDY_DATA_DIR: /data/understudy
  UNDERSTUDY_INSECURE: "true"
  UNDERSTUDY_LISTEN_PUBLIC: 0.0.0.0:7420
  UNDERSTUDY_LISTEN_INTERNAL: 0.0.0.0:7421
  UNDERSTUDY_LISTEN_ADMIN: 0.0.0.0:7422

x-manager: &manager
  <<: *server
  environment:
    <<: *settings
    UNDERSTUDY_INITIAL_MANAGERS: 1@manager-1:7421,2@manager-2:7421,3@manager-3:7421

x-node: &node
  <<: *server
  mem_limit: 1g
  environment:
    <<: *settings
    UNDERSTUDY_MANAGERS: manager-1:7421,manager-2:7421,manager-3:7421

services:
  manager-1:
    <<: *manager
    command: manager --name manager-1 --advertise-public manager-1:7420 --advertise-internal manager-1:7421
    volumes: ["manager-1:/data"]
    ports: ["127.0.0.1:7420:7420", "127.0.0.1:7422:7422"]
  manager-2:
    <<: *manager
    command: manager --name manager-2 --advertise-public manager-2:7420 --advertise-internal manager-2:7421
    volumes: ["manager-2:/data"]
  manager-3:
    <<: *manager
    command: manager --name manager-3 --advertise-public manager-3:7420 --advertise-internal manager-3:7421
    volumes: ["manager-3:/data"]
  node-1:
    <<: *node
    command: node --name node-1 --advertise-inside node-1:7420 --advertise-internal node-1:7421
    volumes: ["node-1:/data"]
    ports: ["127.0.0.1:7430:7420"]
  node-2:
    <<: *node
    command: node --name node-2 --advertise-inside node-2:7420 --advertise-internal node-2:7421
    volumes: ["node-2:/data"]
    ports: ["127.0.0.1:7440:7420"]
  node-3:
    <<: *node
    command: node --name node-3 --advertise-inside node-3:7420 --advertise-internal node-3:7421
    volumes: ["node-3:/data"]
    ports: ["127.0.0.1:7450:7420"]
  # Runs one command: docker compose run --rm cli cluster status
  cli:
    <<: *container
    profiles: [cli]
    environment:
      UNDERSTUDY_ENDPOINTS: http://manager-1:7420,http://manager-2:7420,http://manager-3:7420

volumes:
  manager-1:
  manager-2:
  manager-3:
  node-1:
  node-2:
  node-3:
