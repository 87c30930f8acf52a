apiVersion: v2
name: oncewire
description: A publish/subscribe gateway that speaks the Azure Web PubSub protocols, with exactly-once sessions
version: 0.1.0
appVersion: 0.1.0
