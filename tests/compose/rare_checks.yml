# Each health check starts runc and a program, which takes CPU time from the other tests.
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
