apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: manager
spec:
  serviceName: understudy-peers
  replicas: 3
  # A pod may need the others to become ready, so they have to start together. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: understudy, app.kubernetes.io/component: manager}
  template:
    metadata:
      labels: {app.kubernetes.io/name: understudy, app.kubernetes.io/component: manager}
    spec:
      automountServiceAccountToken: false
      # Service links are variables that begin with UNDERSTUDY_, like the settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 7420
        runAsGroup: 7420
        fsGroup: 7420
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Two managers on one machine would fail together.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: understudy, app.kubernetes.io/component: manager}
      containers:
        - name: manager
          image: understudy:0.4
          args: [manager]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DOMAIN, value: understudy-peers.$(NAMESPACE).svc}
            - {name: UNDERSTUDY_NAME, value: $(POD)}
            - {name: UNDERSTUDY_DATA_DIR, value: /data/understudy}
            - {name: UNDERSTUDY_TLS_CERT, value: /tls/tls.crt}
            - {name: UNDERSTUDY_LISTEN_PUBLIC, value: "0.0.0.0:7420"}
            - {name: UNDERSTUDY_LISTEN_INTERNAL, value: "0.0.0.0:7421"}
            - {name: UNDERSTUDY_LISTEN_ADMIN, value: "0.0.0.0:7422"}
            - {name: UNDERSTUDY_ADVERTISE_PUBLIC, value: "$(POD).$(DOMAIN):7420"}
            - {name: UNDERSTUDY_ADVERTISE_INTERNAL, value: "$(POD).$(DOMAIN):7421"}
            - {name: UNDERSTUDY_SHUTDOWN_TIMEOUT_MS, value: "20000"}
            # The founders of the cluster. Keep this list when you scale: further pods join through it.
            - name: UNDERSTUDY_INITIAL_MANAGERS
              value: 1@manager-0.$(DOMAIN):7421,2@manager-1.$(DOMAIN):7421,3@manager-2.$(DOMAIN):7421
          ports:
            - {name: public, containerPort: 7420}
            - {name: internal, containerPort: 7421}
            - {name: admin, containerPort: 7422}
          livenessProbe:
            httpGet: {path: /livez, port: admin, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          # Rolling updates and the disruption budget wait for this probe. /readyz would not protect the data.
          readinessProbe:
            httpGet: {path: /safez, port: admin, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 3
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: understudy-manager-tls, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 2Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: manager
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: understudy, app.kubernetes.io/component: manager}
