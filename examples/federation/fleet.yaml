# Twenty identical workers on Kubernetes; docs/rented-machines.md explains them. Their server runs on any machine that
# they can reach. There:
#   quorate federation init net --host server.example.org
#   quorate federation invite net fleet --members 40 --days 7 --out fleet.json
#   quorate federation serve --identity net --out run
# Put your image below, whose train.py has federation="env:FLEET_SECRET", and then:
#   kubectl create secret generic quorate-fleet --from-file=fleet.json
#   kubectl apply -f fleet.yaml
# A Job, since a Deployment would restart the workers after the run's end. The first one that ends well completes it.
apiVersion: batch/v1
kind: Job
metadata:
  name: quorate-fleet
spec:
  parallelism: 20
  backoffLimit: 100
  podFailurePolicy:
    rules:
      # A spot machine that is taken back is no failure of the job.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      containers:
        - name: worker
          image: registry.example.org/my-training:1
          command: ["python", "train.py"]
          env:
            - name: FLEET_SECRET
              valueFrom:
                secretKeyRef:
                  name: quorate-fleet
                  key: fleet.json
          resources:
            limits:
              nvidia.com/gpu: 1
          volumeMounts:
            # The processes of a DataLoader need more than a container's 64 MB.
            - name: shared-memory
              mountPath: /dev/shm
      volumes:
        - name: shared-memory
          emptyDir:
            medium: Memory
