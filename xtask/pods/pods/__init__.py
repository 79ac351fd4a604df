"""Runs the pods of the Kubernetes chart as processes in namespaces, without Kubernetes. `python -m pods --help`

__main__ ──► release      the image and the chart, as they are shipped
    └──────► scenarios, closed, compose      operator actions and their expected results
                ├─► mesh      checks the nodes' members, group and stored data
                └─► cluster   Helm and the StatefulSet controller
                       └─► pod     the kubelet: environment, probes, restarts, termination
                             ├─► container   a process in the image
                             ├─► volumes     claims, config maps and secrets
                             └─► network     a bridge, addresses and DNS
"""
