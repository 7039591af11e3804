# Any number of replicas of examples/web_service, with a Lease as their witness. Build the example with the feature
# `kubernetes`, and first create the key that the replicas share:
#
#     kubectl create secret generic web-service --from-literal=key="$(openssl rand -hex 32)"
#     kubectl apply -f deploy/kubernetes-autoscaled.yaml
#
# The replicas create the Lease, and find each other through it. Never put it into a manifest:
# resetting it loses all locks.

# The HTTP service, with all replicas that are ready.
apiVersion: v1
kind: Service
metadata:
  name: web-service
spec:
  selector:
    app: web-service
  ports:
    - name: http
      port: 80
      targetPort: http
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: web-service
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: web-service-witness
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [web-service]
    verbs: [get, update]
  # Kubernetes cannot limit this verb to one name.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: web-service-witness
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: web-service-witness
subjects:
  - kind: ServiceAccount
    name: web-service
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: web-service
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: web-service
  # Fewer replicas work too, but one crash can then pause locks for `max_ttl`.
  minReplicas: 3
  maxReplicas: 50
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: 70
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web-service
spec:
  selector:
    matchLabels:
      app: web-service
  template:
    metadata:
      labels:
        app: web-service
    spec:
      serviceAccountName: web-service
      # 5 s for `preStop`, 10 s for the last requests, and up to 12 s to leave the cluster.
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: web-service
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
      containers:
        - name: web-service
          image: registry.example.com/web_service:0.1.0
          command: [/usr/local/bin/web_service]
          env:
            - name: HTTP_BIND
              value: "[::]:8080"
            - name: QUORATE_BIND
              value: "[::]:5000"
            - name: QUORATE_KEY_FILE
              value: /run/secrets/quorate/key
            - name: QUORATE_WITNESS
              value: kubernetes:web-service
          resources:
            requests:
              cpu: 100m
          ports:
            - name: http
              containerPort: 8080
            - name: quorate
              containerPort: 5000
              protocol: UDP
          readinessProbe:
            httpGet:
              path: /ready
              port: http
            periodSeconds: 2
          livenessProbe:
            httpGet:
              path: /live
              port: http
            failureThreshold: 6
          lifecycle:
            # Until all load balancers know that this replica stops, it still gets new requests.
            preStop:
              sleep:
                seconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
          volumeMounts:
            - name: key
              mountPath: /run/secrets/quorate
              readOnly: true
      volumes:
        - name: key
          secret:
            secretName: web-service
