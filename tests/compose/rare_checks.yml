# Each health check starts runc and a program. At the usual intervals, they would take more CPU time than the nodes.
x-node: &node
  healthcheck:
    interval: 15s

services:
  registry:
    healthcheck:
      interval: 8s
  node1: *node
  node2: *node
  node3: *node
  node: *node
