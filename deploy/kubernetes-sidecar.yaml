# The agent beside an application in any language, with a Lease as the witness. The application finds the agent at
# /run/quorate/agent.sock, which is the default of all clients. First create the key that the agents share:
#
#     kubectl create secret generic worker --from-literal=key="$(openssl rand -hex 32)"
#     kubectl apply -f deploy/kubernetes-sidecar.yaml
#
# The agents create the Lease, and find each other through it. docs/guide/kubernetes.md has the details.

apiVersion: v1
kind: ServiceAccount
metadata:
  name: worker
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: worker-witness
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [worker]
    verbs: [get, update]
  # Kubernetes cannot limit this verb to one name.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: worker-witness
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: worker-witness
subjects:
  - kind: ServiceAccount
    name: worker
---
# Drains evict one replica at a time, because losing half of the voters at once would lose all locks.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: worker
spec:
  maxUnavailable: 1
  # Otherwise, pods that are not ready could block a drain forever.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app: worker
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
spec:
  replicas: 3
  selector:
    matchLabels:
      app: worker
  template:
    metadata:
      labels:
        app: worker
    spec:
      serviceAccountName: worker
      # The application and the agent share this time, and the agent gets SIGTERM only after the application has
      # exited. It can need 46.5 s: 5 s to drain, 30 s for its locks, and 11.5 s to leave the cluster. So raise
      # this if the application takes over 30 s.
      terminationGracePeriodSeconds: 80
      # Spread over hosts. A spread constraint would not do: the scheduler skips all of them on nodes without a zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                # Count only the pods of one version, so that a rollout ends evenly spread.
                matchLabelKeys: [pod-template-hash]
                labelSelector:
                  matchLabels:
                    app: worker
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app: worker
      securityContext:
        runAsNonRoot: true
        # All containers get this group, and so may open the socket.
        fsGroup: 1000
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: quorate
          # A sidecar starts before the application, and stops after it.
          restartPolicy: Always
          image: registry.example.com/quorate:0.4.0
          # Without a token, this address serves only the probes and the metrics.
          args: [agent, --socket-group=1000, "--http=[::]:5080", --http-public-metrics]
          env:
            - name: QUORATE_BIND
              value: "[::]:5000"
            - name: QUORATE_KEY_FILE
              value: /run/secrets/quorate/key
            - name: QUORATE_WITNESS
              value: kubernetes:worker
            # Lets the cluster survive the loss of a zone. Pods have this label from Kubernetes 1.35 on.
            - name: QUORATE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          resources:
            requests:
              cpu: 50m
          ports:
            - name: quorate
              containerPort: 5000
              protocol: UDP
            - name: quorate-http
              containerPort: 5080
          # The application starts when the socket exists.
          startupProbe:
            httpGet:
              path: /livez
              port: quorate-http
            periodSeconds: 1
            failureThreshold: 30
          livenessProbe:
            httpGet:
              path: /livez
              port: quorate-http
            failureThreshold: 6
          # A rollout goes on when locks work. Remove this probe if the application is of use without locks.
          readinessProbe:
            httpGet:
              path: /readyz
              port: quorate-http
            periodSeconds: 2
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            readOnlyRootFilesystem: true
          volumeMounts:
            - name: socket
              mountPath: /run/quorate
            - name: key
              mountPath: /run/secrets/quorate
              readOnly: true
      containers:
        - name: worker
          image: registry.example.com/worker:1.0.0
          securityContext:
            runAsUser: 10001
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: socket
              mountPath: /run/quorate
      volumes:
        - name: socket
          emptyDir: {}
        - name: key
          secret:
            secretName: worker
            defaultMode: 0440
