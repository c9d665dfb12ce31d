# Three nodes on one host, to try Flotilla and to develop against it. Like `make up`, the cluster has no TLS and no
# access control, and its ports are published only on loopback. See wiki/Deploy.md.
name: flotilla

x-node: &node
  image: ${IMAGE:-flotilla}
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment:
    FLOTILLA_CLUSTER: "f1071a00000000000000000000000001"
    FLOTILLA_CONTROLLERS: 1=node1:7401,2=node2:7401,3=node3:7401
    FLOTILLA_DIR: /var/lib/flotilla
    FLOTILLA_LISTEN: 0.0.0.0:7101
    FLOTILLA_HTTP: 0.0.0.0:7201
    FLOTILLA_REDIS: 0.0.0.0:7301
    FLOTILLA_ETCD: 0.0.0.0:7501
    FLOTILLA_INSECURE: "true"
    # For `docker compose exec node1 flotilla ...`.
    FLOTILLA_ENDPOINTS: node1:7101,node2:7101,node3:7101
  mem_limit: 1g
  restart: unless-stopped
  stop_grace_period: 1m

services:
  node1:
    <<: *node
    # `init` creates the cluster on the first start, and changes nothing on later ones. It is not a service, because
    # `docker compose up --wait` fails if one exits.
    entrypoint: [sh, -c, "flotilla init --if-needed --timeout=10m & exec flotilla node --node=1 --advertise=node1:7101"]
    ports: ["127.0.0.1:7101:7101", "127.0.0.1:7201:7201", "127.0.0.1:7301:7301", "127.0.0.1:7501:7501"]
    volumes: ["node1:/var/lib/flotilla"]
  node2:
    <<: *node
    command: [node, --node=2, "--advertise=node2:7101"]
    ports: ["127.0.0.1:7102:7101", "127.0.0.1:7202:7201", "127.0.0.1:7302:7301", "127.0.0.1:7502:7501"]
    volumes: ["node2:/var/lib/flotilla"]
  node3:
    <<: *node
    command: [node, --node=3, "--advertise=node3:7101"]
    ports: ["127.0.0.1:7103:7101", "127.0.0.1:7203:7201", "127.0.0.1:7303:7301", "127.0.0.1:7503:7501"]
    volumes: ["node3:/var/lib/flotilla"]

volumes:
  node1:
  node2:
  node3:
