# For a daemon without a bridge.
services:
  certs:
    build:
      network: host
