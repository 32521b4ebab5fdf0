apiVersion: v2
name: raftd
description: A replicated job queue, with TLS and authentication
type: application
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.27.0-0"
keywords: [job queue, task queue, raft, celery, beanstalkd]
