# Replicas of examples/rooms, of which three vote about locks. First create the key that they share, beside a
# file with the URL of their database:
#
#     kubectl create secret generic rooms --from-literal=key="$(openssl rand -hex 32)" --from-file=database-url
#     kubectl apply -f deploy/kubernetes.yaml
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
# The name by which the replicas find each other, even before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: rooms-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: rooms
  ports:
    - name: quorate
      protocol: UDP
      port: 5000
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
kind: StatefulSet
metadata:
  name: rooms
spec:
  # Scale it freely, but keep the pods in QUORATE_VOTERS: locks need two of the three.
  replicas: 3
  serviceName: rooms-nodes
  # No voter is ready until a quorum of them is running.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: rooms
  template:
    metadata:
      labels:
        app: rooms
    spec:
      automountServiceAccountToken: false
      # 5 s for `preStop`, 10 s for the last requests, 20 s for the saves, and up to 11.5 s to leave the cluster.
      terminationGracePeriodSeconds: 50
      # Spread over hosts. A spread constraint would not do: the scheduler skips all of them on nodes without a zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app: rooms
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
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
            - name: QUORATE_SEEDS
              value: rooms-nodes:5000
            - name: QUORATE_KEY_FILE
              value: /run/secrets/quorate/key
            # Never delete one of these pods by force: two live processes with one name can grant a lock twice.
            - name: QUORATE_VOTERS
              value: rooms-0,rooms-1,rooms-2
            # Locks wait this long after each full start. The default is 30 s. Changing it takes a full shutdown.
            - name: QUORATE_MAX_TTL
              value: 15s
            - name: QUORATE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # `quorate status` shows the zones. Pods have this label from Kubernetes 1.35 on.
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
