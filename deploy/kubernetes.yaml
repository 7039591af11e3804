# Replicas of examples/web_service, of which three vote about locks. First create the key that they share:
#
#     kubectl create secret generic web-service --from-literal=key="$(openssl rand -hex 32)"
#     kubectl apply -f deploy/kubernetes.yaml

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
# The name by which the replicas find each other, also before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: web-service-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: web-service
  ports:
    - name: quorate
      protocol: UDP
      port: 5000
---
# Two of the three voters are a quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: web-service
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: web-service
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: web-service
spec:
  # Scale it freely, but keep the pods in QUORATE_VOTERS: locks need two of the three.
  replicas: 3
  serviceName: web-service-nodes
  # A new cluster grants no locks before a quorum of its voters runs.
  podManagementPolicy: Parallel
  # Readiness does not depend on locks. In this time, a new voter joins the others before a rollout stops the next voter.
  minReadySeconds: 10
  selector:
    matchLabels:
      app: web-service
  template:
    metadata:
      labels:
        app: web-service
    spec:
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
            - name: QUORATE_SEEDS
              value: web-service-nodes:5000
            - name: QUORATE_KEY_FILE
              value: /run/secrets/quorate/key
            # Never delete one of these pods by force: two live processes with one name can grant a lock twice.
            - name: QUORATE_VOTERS
              value: web-service-0,web-service-1,web-service-2
            - name: QUORATE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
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
