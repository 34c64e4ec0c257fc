"""The suites that type docs/containers.md, on a real Docker engine and on real kubelets. They need root, and no registry.

    images.py       builds the images from their Dockerfiles
    sandbox.py      the namespaces and cgroups that contain everything, and the services around it
    page.py         types the commands of the page
    cluster.py      a Kubernetes cluster with three nodes
    compose.py      the suite `compose`
    kubernetes.py   the suite `kubernetes`
"""
