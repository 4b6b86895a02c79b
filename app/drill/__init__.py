"""`peerd drill`: finds out which workloads would start on a new node during an outage, and closes the gaps that it can.

The command reads the cluster from its input, so peerd needs no right to read pods or Secrets. It sends the local node
one image and one pull secret at a time, and the node uses the secret only for that request.

A drill has two phases, because a response about one image can change the result for another. First the registry is
asked about all images. Then each pull is simulated, with the code that decides in an outage.

In the command:

    `json_objects`         splits kubectl's output into objects, without holding all of it in memory
    `kubernetes_objects`   has the fields of these objects that matter
    `workloads`            finds the workloads in these objects, each with its images, platforms and pull secrets
    `run`                  sends the requests of both phases to the node
    `report`               turns the results into reasons and steps

In the node:

    `registry_check`       asks the registry as a pull would, and downloads missing layers
    `simulation`           simulates a pull on a new node
    `new_node`             decides its requests, with the code of an outage
    `copies`               counts the nodes that have each blob
"""
