# Makes a backup every minute, and moves it to object storage. See "Backups" in docs/operate/kubernetes.md.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: backup
spec:
  schedule: "* * * * *"
  concurrencyPolicy: Forbid
  # Otherwise the controller counts all the runs that it missed during a full backup.
  startingDeadlineSeconds: 60
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 7420
            runAsGroup: 7420
            fsGroup: 7420
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          initContainers:
            # While an upload fails, no further backup is made. So the hold keeps the logs, and the alert on the last backup's age fires.
            - name: finish-upload
              image: &rclone docker.io/rclone/rclone:1
              args: &upload [move, /backups, $(BACKUP_REMOTE), --include, "/*Z/**", --no-traverse, --delete-empty-src-dirs]
              envFrom: &remote
                - secretRef: {name: understudy-backup-remote}
              securityContext: &restricted
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /backups}
            - name: backup
              image: understudy:0.4
              args: [backup, next, /backups, --hold, cronjob]
              env:
                - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
                - {name: UNDERSTUDY_ENDPOINTS, value: "https://understudy-managers.$(NAMESPACE).svc:7420"}
                - {name: UNDERSTUDY_TLS_CERT, value: /tls/tls.crt}
              securityContext: *restricted
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: tls, mountPath: /tls, readOnly: true}
          containers:
            - name: upload
              image: *rclone
              args: *upload
              envFrom: *remote
              securityContext: *restricted
              volumeMounts:
                - {name: backups, mountPath: /backups}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: backups}
            - name: tls
              secret: {secretName: understudy-backup-tls, defaultMode: 0440}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    # The volume needs room for one full backup.
    requests: {storage: 20Gi}
