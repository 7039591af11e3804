# A kind cluster for .ci/pods. Its control plane takes no pods, so it needs three workers.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
  - role: control-plane
  - role: worker
  - role: worker
  - role: worker
