# Any number of replicas of examples/rooms, with a Lease as their witness. First create the key that they share,
# beside a file with the URL of their database:
#
#     kubectl create secret generic rooms --from-literal=key="$(openssl rand -hex 32)" --from-file=database-url
#     kubectl apply -f deploy/kubernetes-autoscaled.yaml
#
# The replicas create the Lease, and find each other through it. Never put it into a manifest:
# resetting it loses all locks.
#
# docs/guide/kubernetes.md explains how to build the image and run the service.

# The HTTP service, with all replicas that are ready.
apiVersion: v1
kind: Service
metadata:
  name: rooms
spec:
  selector:
    app: rooms
  ports:
    - name: http
      port: 80
      targetPort: http
---
# Anyone may reach the HTTP port, but only the replicas may reach each other's nodes, and only the namespace
# `monitoring` the metrics. The kubelet's probes are always allowed. The network plugin has to enforce this.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: rooms
spec:
  podSelector:
    matchLabels:
      app: rooms
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 8080
    - from:
        - podSelector:
            matchLabels:
              app: rooms
      ports:
        - protocol: UDP
          port: 5000
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: 9090
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: rooms
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: rooms-witness
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [rooms]
    verbs: [get, update]
  # Kubernetes cannot limit this verb to one name.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: rooms-witness
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: rooms-witness
subjects:
  - kind: ServiceAccount
    name: rooms
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: rooms
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: rooms
  # Either of two replicas may crash. The crash of a single replica would pause locks for `max_ttl`.
  minReplicas: 2
  maxReplicas: 50
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: 70
---
# Drains evict one replica at a time, because losing half of the voters at once would lose all locks.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rooms
spec:
  maxUnavailable: 1
  # Otherwise, pods that are not ready could block a drain forever.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app: rooms
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: rooms
spec:
  selector:
    matchLabels:
      app: rooms
  template:
    metadata:
      labels:
        app: rooms
    spec:
      serviceAccountName: rooms
      # 5 s for `preStop`, 10 s for the last requests, 20 s for the saves, and up to 11.5 s to leave the cluster.
      terminationGracePeriodSeconds: 50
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
                    app: rooms
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app: rooms
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: rooms
          image: registry.example.com/rooms:0.4.0
          command: [/usr/local/bin/rooms]
          env:
            - name: HTTP_BIND
              value: "[::]:8080"
            - name: ADMIN_BIND
              value: "[::]:9090"
            # Kubernetes has no setting for open files, so the service sets this limit itself. It bounds the
            # connections, and with them the memory. Raise both together.
            - name: OPEN_FILES
              value: "4096"
            - name: DATABASE_URL
              valueFrom:
                secretKeyRef:
                  name: rooms
                  key: database-url
            - name: QUORATE_BIND
              value: "[::]:5000"
            - name: QUORATE_KEY_FILE
              value: /run/secrets/quorate/key
            - name: QUORATE_WITNESS
              value: kubernetes:rooms
            # Lets the cluster survive the loss of a zone. Pods have this label from Kubernetes 1.35 on.
            - name: QUORATE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
            # There is no CPU limit, because throttling delays the renewal of leases.
            limits:
              memory: 1Gi
          ports:
            - name: http
              containerPort: 8080
            - name: admin
              containerPort: 9090
            - name: quorate
              containerPort: 5000
              protocol: UDP
          readinessProbe:
            httpGet:
              path: /ready
              port: admin
            periodSeconds: 2
          livenessProbe:
            httpGet:
              path: /live
              port: admin
            failureThreshold: 6
          lifecycle:
            # Until all load balancers know that this replica stops, it still gets new requests.
            preStop:
              sleep:
                seconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            readOnlyRootFilesystem: true
          volumeMounts:
            - name: key
              mountPath: /run/secrets/quorate
              readOnly: true
      volumes:
        - name: key
          secret:
            secretName: rooms
            defaultMode: 0440
