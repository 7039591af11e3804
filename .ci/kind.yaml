# A kind cluster for .ci/pods. Pods aren't scheduled on the control plane, so it needs three workers.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
  - role: control-plane
  - role: worker
  - role: worker
  - role: worker
