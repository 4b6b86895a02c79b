"""Values with which the chart is tested, as users might write them."""

from typing import Any

from tests.helm.chart import PRODUCTION

MATRIX: dict[str, dict[str, Any]] = {
    "defaults": {},
    "production": PRODUCTION,
    "hosts as a string, as in Azure/peerd's README": {
        "peerd": {"hosts": "mcr.microsoft.com ghcr.io  docker.io", "image": {"ref": "registry.example/peerd:1.2.3"}}
    },
    "hosts by name, by URL, with a port, and _default": {
        "peerd": {"hosts": ["docker.io", "http://example.local:5000", "https://ghcr.io/", "_default"]}
    },
    "no hosts": {"peerd": {"hosts": []}},
    "mirrors not configured": {
        "peerd": {"configureMirrors": False, "hosts": "https://docker.io http://example.local:5000"}
    },
    "existing Secrets": {
        "peerd": {"tls": {"existingSecret": "my-ca", "days": 90}, "serf": {"existingSecret": "my-serf"}}
    },
    "external certificates": {
        "peerd": {"tls": {"volume": {"hostPath": {"path": "/etc/peerd/tls", "type": "Directory"}}}}
    },
    "kept content": {
        "peerd": {
            "keep": [
                "alpine:3.20",
                {"model": "hf://org/model", "include": ["*.json"], "nodeSelector": {"gpu": True}, "copies": 2},
            ]
        }
    },
    "take-over": {"peerd": {"takeOver": True, "keepInterval": "5m", "keepGrace": "2m", "prepare": True}},
    "startup taint": {"peerd": {"startupTaint": {"key": "example.com/peerd"}, "tolerations": []}},
    "members by DNS": {"peerd": {"membership": "dns"}},
    "a list of members": {"peerd": {"membership": "static", "join": ["10.0.0.7:5002", "10.0.0.8:5002"]}},
    "existing Serf agent": {"peerd": {"serf": {"rpcAddr": "127.0.0.1:7373"}, "join": "10.0.0.7:7946"}},
    "existing Serf agent with a token": {"peerd": {"serf": {"rpcAddr": "127.0.0.1:7373", "rpcAuthSecret": "my-token"}}},
    "Serf at another port": {"peerd": {"addresses": {"serf": "0.0.0.0:7946"}, "serf": {"previousPort": ""}}},
    "IPv6 addresses": {
        "peerd": {
            "addresses": {
                "http": "[::1]:30000",
                "peer": "[::]:5001",
                "gossip": "[::]:5002",
                "serf": "[::]:7946",
                "metrics": "[::]:5004",
            }
        }
    },
    "other ports, and metrics on loopback": {
        "peerd": {
            "addresses": {
                "http": "127.0.0.1:31000",
                "peer": "0.0.0.0:15001",
                "gossip": "0.0.0.0:15002",
                "serf": "0.0.0.0:17946",
                "metrics": "127.0.0.1:15004",
            }
        }
    },
    "k3s": {
        "peerd": {
            "containerd": {
                "socket": "/run/k3s/containerd/containerd.sock",
                "config": "/var/lib/rancher/k3s/agent/etc/containerd/config.toml",
                "hostsDir": "/var/lib/rancher/k3s/agent/etc/containerd/certs.d",
                "contentDir": "/var/lib/rancher/k3s/agent/containerd/io.containerd.content.v1.content",
            }
        }
    },
    "talos": {"peerd": {"platform": "talos"}},
    "emptyDir as cache": {"peerd": {"cache": {"hostPath": "", "size": 10737418240}}},
    "every option": {
        "peerd": {
            "logLevel": "debug",
            "logFormat": "text",
            "zone": "zone-1",
            "filterFalsePositiveRate": 0.001,
            "addresses": {"hub": "0.0.0.0:5006"},
            "podHosts": ["data.example.com", "*.cdn.example.com:443"],
            "hubAllow": ["10.244.0.0/16", "2001:db8::/32"],
            "cache": {"size": "20GiB", "minFree": "25%", "chunkSize": 4194304, "prefetch": False},
            "upstream": {
                "registries": {"example.local": "http://10.0.0.7:5000", "other.local:5000": "https://10.0.0.8"},
                "hubs": {"hf": "https://huggingface.co", "internal": "http://10.0.0.7:8081/hub"},
                "defaultRegistry": "example.local",
                "pullThrough": False,
                "credentialsSecret": "pull-secret",
                "credentialProvider": "eks",
                "allow": ["*.example.local", "10.0.0.9:9000"],
                "denyUnlisted": True,
                "caConfigMap": "upstream-ca",
                "tagTTL": "1m",
                "mirrorTimeout": "2s",
                "clusterLimit": "100MiB",
                "airGapped": True,
                "consent": "upstream",
                "consentTTL": 90,
            },
            "containerd": {"namespace": "moby", "shareFilter": r"^ghcr\.io/"},
            "serf": {"previousPort": 7946},
            "downloads": {"limit": "200MiB/s"},
            "uploads": {"limit": "50MiB", "max": 8},
            "drainSeconds": 90,
        }
    },
    "numbers in quotes, and empty values": {
        "peerd": {
            "platform": "",
            "logLevel": "",
            "filterFalsePositiveRate": "0.001",
            "serf": {"previousPort": "7946"},
            "tls": {"days": "90"},
            "cache": {"size": "", "hostPath": "/data/peerd/"},
            "uploads": {"max": "8"},
            "drainSeconds": "90",
            "uninstall": {"timeoutSeconds": "60"},
        }
    },
    "all monitoring objects": {
        "peerd": {
            "metrics": {
                "podMonitor": {"enabled": True, "labels": {"release": "prometheus"}, "interval": "30s"},
                "serviceMonitor": {"enabled": True},
                "prometheusRule": {"enabled": True, "labels": {"role": "alert-rules"}},
                "grafanaDashboard": {
                    "enabled": True,
                    "namespace": "monitoring",
                    "annotations": {"grafana_folder": "peerd"},
                },
            }
        }
    },
    "without uninstall hooks": {"peerd": {"uninstall": {"restoreHosts": False}}},
    "cache deleted at uninstall": {
        "peerd": {
            "uninstall": {
                "deleteCache": True,
                "timeoutSeconds": 60,
                "tolerations": [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}],
            }
        }
    },
    "own names and namespace": {
        "nameOverride": "mirror",
        "peerd": {"namespace": {"k8s": "", "create": False}, "serviceAccount": {"annotations": {"a": "b"}}},
    },
    "customised pods": {
        "peerd": {
            "image": {"pullSecrets": ["a", "b"], "pullPolicy": "Always"},
            "resources": {"requests": {"cpu": "1"}, "limits": {"memory": "2Gi", "cpu": 2}},
            "tolerations": [{"key": "gpu", "operator": "Exists", "effect": "NoSchedule"}],
            "nodeSelector": {"pool": "gpu"},
            "affinity": {
                "nodeAffinity": {
                    "requiredDuringSchedulingIgnoredDuringExecution": {
                        "nodeSelectorTerms": [{"matchExpressions": [{"key": "virtual", "operator": "DoesNotExist"}]}]
                    }
                }
            },
            "priorityClassName": "",
            "maxUnavailable": 1,
            "podLabels": {"team": "platform"},
            "podAnnotations": {"note": "x"},
            "podSecurityContext": {"seLinuxOptions": {"type": "spc_t"}},
            "extraArgs": ["--no-prefetch", "--max-uploads", 4],
            "extraEnv": [{"name": "HTTPS_PROXY", "value": "http://proxy.example:3128"}],
            "extraVolumes": [{"name": "more", "emptyDir": {}}],
            "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}],
        }
    },
}
"""Sets of values, by name."""

NULL_VALUES: dict[str, Any] = {
    "peerd": {
        **dict.fromkeys(("tolerations", "nodeSelector", "hosts", "join", "logLevel", "drainSeconds", "maxUnavailable")),
        **dict.fromkeys(("downloads", "startupTaint", "upgradeCheck", "helperResources", "takeOver")),
        "serf": {"previousPort": None, "rpcAuthSecret": None},
        "upstream": {"registries": None},
        "metrics": {"grafanaDashboard": None},
    }
}
"""`null` removes a default."""

DEFAULT_HOSTS = {"docker.io", "gcr.io", "ghcr.io", "mcr.microsoft.com", "public.ecr.aws", "quay.io", "registry.k8s.io"}

EXISTING_SECRETS = {
    "my-ca": ("tls.crt", "tls.key"),
    "my-serf": ("serf.key",),
    "my-token": ("rpc-auth",),
    "pull-secret": (".dockerconfigjson",),
}
EXISTING_CONFIG_MAPS = {"upstream-ca": ("ca.crt",)}
