# Twenty identical workers on Kubernetes 1.33 or later; docs/details/loop-server.md explains them. Their server runs on any
# machine that they can reach. There:
#   quorate federation init net --host server.example.org
#   quorate federation invite net fleet --members 40 --days 7 --out fleet.json
#   quorate federation serve --identity net --out first
# Give train.py federation="env:FLEET_SECRET", and run="first" so that it joins no later run. Build your image as
# worker.Containerfile says, put its name below, and then:
#   kubectl create secret generic quorate-fleet --from-file=fleet.json
#   kubectl apply -f fleet.yaml
# At the end, take the model on the server, and remove the Job:
#   quorate export first
#   kubectl delete job quorate-fleet
# This file has never run on a cluster. The API server and the Job controller of Kubernetes 1.34 have run it without
# nodes, with simulated exits of its pods.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: quorate-fleet
spec:
  # The workers' working directories, where each saves the model if it loses its server. All nodes mount the volume, so
  # add a storageClassName that allows that, such as one for NFS; otherwise the pods stay pending. If you have none,
  # remove this claim, and make the volume `output` an `emptyDir: {}`, whose files are lost with their pod.
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 100Gi
---
# A Job, since a Deployment would restart the workers after the run's end.
apiVersion: batch/v1
kind: Job
metadata:
  name: quorate-fleet
spec:
  parallelism: 20
  completions: 20
  # Each failure, even an ignored one, doubles the delay before a replacement, from 10 seconds up to 10 minutes. With
  # these two settings, each worker has its own delay, instead of one for the whole Job.
  completionMode: Indexed
  backoffLimitPerIndex: 4
  # The first exit with status 0 ends all other pods, including pending ones, which would find no server. So the script
  # must train until the run's end, and only its first copy to finish is sure to complete the code after the `with`.
  successPolicy:
    rules:
      - succeededCount: 1
  podFailurePolicy:
    rules:
      # A spot machine that is taken back is no failure of the job.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      # Nor is a worker that has left after SIGTERM.
      - action: Ignore
        onExitCodes:
          containerName: worker
          operator: In
          values: [143]
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      # After SIGTERM, a worker needs up to 20 seconds to hand in its steps.
      terminationGracePeriodSeconds: 30
      securityContext:
        fsGroup: 1000
      containers:
        - name: worker
          image: registry.example.org/my-training:1
          # Unlike `command`, this keeps the image's entry point, which passes SIGTERM on.
          args: ["python", "/app/train.py"]
          workingDir: /output
          env:
            # Behind an HTTP proxy, add QUORATE_PROXY.
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: FLEET_SECRET
              valueFrom:
                secretKeyRef:
                  name: quorate-fleet
                  key: fleet.json
          resources:
            limits:
              nvidia.com/gpu: 1
          volumeMounts:
            - name: output
              mountPath: /output
              subPathExpr: $(POD_NAME)
            # The processes of a DataLoader need more than a container's 64 MB.
            - name: shared-memory
              mountPath: /dev/shm
      volumes:
        - name: output
          persistentVolumeClaim:
            claimName: quorate-fleet
        - name: shared-memory
          emptyDir:
            medium: Memory
