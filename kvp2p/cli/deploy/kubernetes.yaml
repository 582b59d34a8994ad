# A cluster of three kvp2p nodes. Set the image in the two marked lines, then apply this file in a
# namespace of your choice. `kvp2p deploy kubernetes.md` explains it. Give each release a tag of its
# own: an upgrade changes the tag, and going back needs the old image.

# The settings of all nodes. A pod reads them when it starts, and fills in the two variables.
apiVersion: v1
kind: ConfigMap
metadata:
  name: kvp2p
data:
  kvp2p.toml: |
    host = "0.0.0.0"
    advertise = "${POD_NAME}.kvp2p-nodes.${POD_NAMESPACE}.svc"
    certificate_names = [
      "kvp2p",
      "kvp2p.${POD_NAMESPACE}",
      "kvp2p.${POD_NAMESPACE}.svc",
      "kvp2p.${POD_NAMESPACE}.svc.cluster.local",
    ]
    gateways = 2
    log_format = "json"

    # The volume also keeps up to 256 MiB of audit lines: signed-in.log and exchanges.log.
    [audit]
    to = "stdout"
---
# The first pod creates the cluster, and stores `token` and `ca.pem` here. The other pods use them
# to join. Applying this file again keeps both.
apiVersion: v1
kind: Secret
metadata:
  name: kvp2p-admin
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kvp2p
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kvp2p
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [kvp2p-admin]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: kvp2p
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kvp2p}
subjects:
  - {kind: ServiceAccount, name: kvp2p}
---
# The address for clients. It leads to the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: kvp2p
spec:
  selector: {app.kubernetes.io/name: kvp2p}
  sessionAffinity: ClientIP  # a client stays at one node, and so reads its own writes
  ports:
    - {name: data, port: 8787, targetPort: data}
---
# A name for each node. A node needs it before it is ready, to get its data from the others.
apiVersion: v1
kind: Service
metadata:
  name: kvp2p-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: kvp2p}
  ports:
    - {name: mesh, port: 8789, targetPort: mesh}
---
# Writes need two of the three nodes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvp2p
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: kvp2p}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvp2p
spec:
  replicas: 3
  serviceName: kvp2p-nodes
  # No pod waits for the pods before it. Otherwise one broken pod would keep the others down.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: kvp2p}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvp2p}
    spec:
      serviceAccountName: kvp2p
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app.kubernetes.io/name: kvp2p}
      initContainers:
        - name: prepare
          image: kvp2p:0.4.0.dev0  # set your image
          imagePullPolicy: IfNotPresent
          command:
            - python
            - -m
            - kvp2p.cli.deploy.prepare_pod
            - --dir=/var/lib/kvp2p/node
            - --settings=/etc/kvp2p/kvp2p.toml
            - --service-account=/var/run/kubernetes
            - --secret=kvp2p-admin
            - --url=https://kvp2p:8787
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvp2p}
            - {name: settings, mountPath: /etc/kvp2p, readOnly: true}
            # Only this container can ask Kubernetes for the admin token.
            - {name: service-account, mountPath: /var/run/kubernetes, readOnly: true}
      containers:
        - name: kvp2p
          image: kvp2p:0.4.0.dev0  # set your image
          imagePullPolicy: IfNotPresent
          command: [kvp2p, serve, --dir=/var/lib/kvp2p/node]
          ports:
            - {name: data, containerPort: 8787}
            - {name: mesh, containerPort: 8789}
          # An hour, because a node may first have to repair its store.
          startupProbe:
            httpGet: {scheme: HTTPS, port: data, path: /healthz}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800
          # The node restarts its own processes. So restart the pod only after a minute.
          livenessProbe:
            httpGet: {scheme: HTTPS, port: data, path: /healthz}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Ready for reads. A node stays ready without a leader, so reads continue.
          readinessProbe:
            httpGet: {scheme: HTTPS, port: data, path: /readyz}
            periodSeconds: 2
            timeoutSeconds: 2
          # Serve until the Service no longer sends new connections to this pod.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          # There is no limit for memory: it would also count the cached pages of the store.
          resources:
            requests: {cpu: 250m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvp2p}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: settings, configMap: {name: kvp2p}}
        - name: service-account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
  # Use a local disk or a block device. The store uses LMDB, which does not support NFS.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
