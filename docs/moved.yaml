# The former sections of each page, and the page or section that has their content now. `raftd docs`
# accepts these names, because messages, alerts and links of released versions contain them.
client:
  workers: workers

frameworks:
  celery: celery#celery
  comparison-with-redis-and-rabbitmq: celery#comparison-with-redis-and-rabbitmq
  dramatiq: dramatiq#dramatiq
  moving-from-redis: celery#moving-from-redis
  taskiq: taskiq#taskiq

operations:
  add-replace-and-remove-nodes: members#add-replace-and-remove-nodes
  automatic-membership: members#automatic-membership
  backup-and-restore: backups#backup-and-restore
  change-node-addresses: members#change-node-addresses
  commands: commands#commands
  disk: sizing#disk
  manual-membership: members#manual-membership
  memory: sizing#memory
  recover-from-the-loss-of-a-majority: backups#recover-from-the-loss-of-a-majority
  test-a-backup: backups#test-a-backup
  troubleshooting: troubleshooting#troubleshooting
  upgrade: upgrades#upgrade

performance:
  groups-and-parent-jobs: performance#other-benchmarks
  large-backlogs: performance#other-benchmarks
  scaling: performance#cpu-time

queues:
  cancelling: jobs#cancelling
  headers: jobs#headers
  jobs-policies-and-schedules: queues
  progress: jobs#progress
  putting-into-several-tubes: jobs#putting-into-several-tubes
  schedules: schedules#schedules
  search: jobs#search
  time-limits: jobs#time-limits
  unique-and-delayed-jobs: jobs#unique-and-delayed-jobs
  waiting-and-results: jobs#waiting-and-results

security:
  audit-log: users#audit-log
  credentials: users#credentials
  limits: users#limits
  regain-access: users#regain-access
  users-and-permissions: users#users-and-permissions

workflows:
  scaling-workers-with-keda: autoscaling#scaling-workers-with-keda
