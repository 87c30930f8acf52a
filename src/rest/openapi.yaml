# Clients are generated from this file. So that they send only what their caller has set:
#
# - Each body is `required`. The Go client of openapi-generator would send `null` for a missing one.
# - No property of a body has a `default`, because generators send it. Its description gives the default.
# - An optional list or map of a request is `nullable`, or `x-nullable` if the gateway refuses `null`. Otherwise the Java client of
#   openapi-generator sends it empty.
# - A `nullable` property whose `null` changes something has `x-omitempty`. Otherwise older versions of oapi-codegen send it unasked.
#
# tests/clients/azure/python/test/test_openapi_rules.py checks these and the other rules of generators.
openapi: 3.0.3
info:
  title: Oncewire REST API
  version: "2024-12-01"
  license: { name: Apache-2.0 }
  description: |
    Your server uses this API to publish and to manage connections. It is compatible with Azure Web PubSub, and adds
    history, streams, transactions, producers, durable subscriptions and the delivery audit.

    A 2xx answer means that the change is in the hub's log and has taken effect. A query parameter that an operation does not
    list is ignored by Azure's operations, and refused with 400 by the others. `x-right` names the right that the token of an OpenID Connect provider needs.

    With the experimental `gateway_sets`, an operation on a hub of another set gets 421 `Error.Hub.OtherSet`, and has no effect. The header
    `x-oncewire-set` names that set.

    A generated client must sign each request, unless it has the token of a provider. Let it wait at least 30 s for a response,
    because a pull takes up to 20 s. If its HTTP library repeats requests by itself, as OkHttp does, give each call a new
    `x-ms-client-request-id`.
servers:
  - url: /
    description: The gateway that serves this file. Behind a proxy with a path prefix, use the public URL instead.
security:
  - token: []

paths:
  /api/health:
    head:
      operationId: getServiceStatus
      summary: Ask whether the gateway takes work
      security: []
      responses:
        "200": { description: It takes work. }
        "503": { description: It takes no work. }
    get:
      operationId: getHealth
      summary: Ask whether the gateway takes work, and why not
      security: []
      responses:
        "200":
          description: >
            It takes work. The body is empty if all is well, and otherwise like that of a 503. The status `degraded` means that a
            subscription has lost messages, or is stalled. `lagging` means that all gateways of the cluster are behind.
            Only the admin listener names the hubs and subscriptions concerned.
        "503": { $ref: "#/components/responses/Unhealthy" }

  /api/hubs/{hub}/:empty:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: emptyHub
      summary: End a hub's sessions and streams, and delete its subscriptions and messages
      description: >
        Rules, revocations, producers, request ids and the delivery audit stay. A hub that does not exist gets 204, and is not
        created. A damaged one gets 503.
      x-right: hub/delete
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/:send:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: sendToAll
      summary: Send to all connections
      description: >-
        Some generated clients send only JSON here, so that a string arrives as a JSON string, and can't add metadata. With
        those, use `sendTransaction` for text, bytes and metadata.
      x-right: hub/send/action
      parameters:
        - $ref: "#/components/parameters/excluded"
        - $ref: "#/components/parameters/filter"
        - $ref: "#/components/parameters/messageTtlSeconds"
        - $ref: "#/components/parameters/messageId"
        - $ref: "#/components/parameters/producer"
      requestBody: { $ref: "#/components/requestBodies/MessageBody" }
      responses:
        "202": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequestOrFilter" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/groups/{group}/:send:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: sendToGroup
      summary: Send to a group
      description: >-
        Some generated clients send only JSON here, so that a string arrives as a JSON string, and can't add metadata. With
        those, use `sendTransaction` for text, bytes and metadata.
      x-right: group/send/action
      parameters:
        - $ref: "#/components/parameters/excluded"
        - $ref: "#/components/parameters/filter"
        - $ref: "#/components/parameters/messageTtlSeconds"
        - $ref: "#/components/parameters/latest"
        - $ref: "#/components/parameters/messageId"
        - $ref: "#/components/parameters/producer"
      requestBody: { $ref: "#/components/requestBodies/MessageBody" }
      responses:
        "202": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequestOrFilter" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/users/{userId}/:send:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/userId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: sendToUser
      summary: Send to a user
      description: >-
        Some generated clients send only JSON here, so that a string arrives as a JSON string, and can't add metadata. With
        those, use `sendTransaction` for text, bytes and metadata.
      x-right: user/send/action
      parameters:
        - $ref: "#/components/parameters/filter"
        - $ref: "#/components/parameters/messageTtlSeconds"
        - $ref: "#/components/parameters/messageId"
        - $ref: "#/components/parameters/producer"
      requestBody: { $ref: "#/components/requestBodies/MessageBody" }
      responses:
        "202": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequestOrFilter" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/connections/{connectionId}/:send:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/connectionId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: sendToConnection
      summary: Send to a connection
      description: >-
        Some generated clients send only JSON here, so that a string arrives as a JSON string, and can't add metadata. With
        those, use `sendTransaction` for text, bytes and metadata.
      x-right: clientConnection/send/action
      parameters:
        - $ref: "#/components/parameters/messageTtlSeconds"
        - $ref: "#/components/parameters/messageId"
        - $ref: "#/components/parameters/producer"
      requestBody: { $ref: "#/components/requestBodies/MessageBody" }
      responses:
        "202": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/:closeConnections:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: closeAllConnections
      summary: Close all connections
      x-right: clientConnection/write
      parameters:
        - $ref: "#/components/parameters/excluded"
        - $ref: "#/components/parameters/reason"
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/groups/{group}/:closeConnections:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: closeGroupConnections
      summary: Close a group's connections
      x-right: clientConnection/write
      parameters:
        - $ref: "#/components/parameters/excluded"
        - $ref: "#/components/parameters/reason"
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/users/{userId}/:closeConnections:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/userId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: closeUserConnections
      summary: Close a user's connections
      x-right: clientConnection/write
      parameters:
        - $ref: "#/components/parameters/excluded"
        - $ref: "#/components/parameters/reason"
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/connections/{connectionId}:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/connectionId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    delete:
      operationId: closeConnection
      summary: Close a connection
      x-right: clientConnection/write
      parameters:
        - $ref: "#/components/parameters/reason"
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
    head:
      operationId: connectionExists
      summary: Ask whether a connection exists
      x-right: clientConnection/read
      responses:
        "200": { $ref: "#/components/responses/Found" }
        "400": { $ref: "#/components/responses/HeadRefused" }
        "401": { $ref: "#/components/responses/HeadRefused" }
        "403": { $ref: "#/components/responses/HeadRefused" }
        "404": { $ref: "#/components/responses/Absent" }
        "412": { $ref: "#/components/responses/HeadRefused" }
        "429": { $ref: "#/components/responses/HeadRefused" }
        "503": { $ref: "#/components/responses/HeadRefused" }

  /api/hubs/{hub}/users/{userId}:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/userId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    head:
      operationId: userExists
      summary: Ask whether a user has a connection
      x-right: user/read
      responses:
        "200": { $ref: "#/components/responses/Found" }
        "400": { $ref: "#/components/responses/HeadRefused" }
        "401": { $ref: "#/components/responses/HeadRefused" }
        "403": { $ref: "#/components/responses/HeadRefused" }
        "404": { $ref: "#/components/responses/Absent" }
        "412": { $ref: "#/components/responses/HeadRefused" }
        "429": { $ref: "#/components/responses/HeadRefused" }
        "503": { $ref: "#/components/responses/HeadRefused" }

  /api/hubs/{hub}/groups/{group}:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    head:
      operationId: groupExists
      summary: Ask whether a group has a member
      x-right: group/read
      responses:
        "200": { $ref: "#/components/responses/Found" }
        "400": { $ref: "#/components/responses/HeadRefused" }
        "401": { $ref: "#/components/responses/HeadRefused" }
        "403": { $ref: "#/components/responses/HeadRefused" }
        "404": { $ref: "#/components/responses/Absent" }
        "412": { $ref: "#/components/responses/HeadRefused" }
        "429": { $ref: "#/components/responses/HeadRefused" }
        "503": { $ref: "#/components/responses/HeadRefused" }

  /api/hubs/{hub}/groups/{group}/connections/{connectionId}:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/connectionId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    put:
      operationId: addConnectionToGroup
      summary: Add a connection to a group
      x-right: group/write
      parameters:
        - $ref: "#/components/parameters/rewind"
      responses:
        "200": { $ref: "#/components/responses/Added" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "409": { $ref: "#/components/responses/Conflict" }
        "410": { $ref: "#/components/responses/Compacted" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
    delete:
      operationId: removeConnectionFromGroup
      summary: Remove a connection from a group
      x-right: group/write
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/users/{userId}/groups/{group}:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/userId"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    put:
      operationId: addUserToGroup
      summary: Add a user's connections to a group
      x-right: group/write
      responses:
        "200": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
    delete:
      operationId: removeUserFromGroup
      summary: Remove a user's connections from a group
      x-right: group/write
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/users/{userId}/groups:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/userId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    delete:
      operationId: removeUserFromAllGroups
      summary: Remove a user's connections from all groups
      x-right: group/write
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/connections/{connectionId}/groups:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/connectionId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    delete:
      operationId: removeConnectionFromAllGroups
      summary: Remove a connection from all groups
      x-right: group/write
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/:addToGroups:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: addConnectionsToGroups
      summary: Add the connections that a filter selects to groups
      x-right: group/write
      requestBody: { $ref: "#/components/requestBodies/SelectionBody" }
      responses:
        "200": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequestOrFilter" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/:removeFromGroups:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: removeConnectionsFromGroups
      summary: Remove the connections that a filter selects from groups
      x-right: group/write
      requestBody: { $ref: "#/components/requestBodies/SelectionBody" }
      responses:
        "200": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequestOrFilter" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/permissions/{permission}/connections/{connectionId}:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/permission"
      - $ref: "#/components/parameters/connectionId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    put:
      operationId: grantPermission
      summary: Give a connection a permission for a group
      x-right: clientConnection/write
      parameters:
        - $ref: "#/components/parameters/targetName"
      responses:
        "200": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
    delete:
      operationId: revokePermission
      summary: Take a permission for a group from a connection
      x-right: clientConnection/write
      parameters:
        - $ref: "#/components/parameters/targetName"
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
    head:
      operationId: checkPermission
      summary: Ask whether a connection has a permission for a group
      x-right: clientConnection/read
      parameters:
        - $ref: "#/components/parameters/targetName"
      responses:
        "200": { $ref: "#/components/responses/Found" }
        "400": { $ref: "#/components/responses/HeadRefused" }
        "401": { $ref: "#/components/responses/HeadRefused" }
        "403": { $ref: "#/components/responses/HeadRefused" }
        "404": { $ref: "#/components/responses/Absent" }
        "412": { $ref: "#/components/responses/HeadRefused" }
        "429": { $ref: "#/components/responses/HeadRefused" }
        "503": { $ref: "#/components/responses/HeadRefused" }

  /api/hubs/{hub}/groups/{group}/connections:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    get:
      operationId: listConnectionsInGroup
      summary: List a group's connections
      x-right: group/read
      parameters:
        - $ref: "#/components/parameters/maxpagesize"
        - $ref: "#/components/parameters/top"
        - $ref: "#/components/parameters/continuationToken"
      responses:
        "200": { $ref: "#/components/responses/ConnectionsListed" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/groups/{group}/presence:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    get:
      operationId: listGroupPresence
      summary: List a group's members, with their metadata and who is away
      description: The group needs a presence rule. The listing also works while presence is suspended for watchers.
      x-right: group/read
      parameters:
        - $ref: "#/components/parameters/maxpagesize"
        - $ref: "#/components/parameters/top"
        - $ref: "#/components/parameters/continuationToken"
      responses:
        "200": { $ref: "#/components/responses/PresenceListed" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NoPresenceRule" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/groups/{group}/messages:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    get:
      operationId: readGroupHistory
      summary: Read a group's earlier messages
      description: Give at most one of `from`, `since` and `last`. Without them, the first page begins at the oldest kept message.
      x-right: group/history/action
      parameters:
        - $ref: "#/components/parameters/historyFrom"
        - $ref: "#/components/parameters/historySince"
        - $ref: "#/components/parameters/historyLast"
        - $ref: "#/components/parameters/historyBefore"
        - $ref: "#/components/parameters/historyPageSize"
        - $ref: "#/components/parameters/historyTop"
        - $ref: "#/components/parameters/continuationToken"
      responses:
        "200": { $ref: "#/components/responses/HistoryRead" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotKept" }
        "410": { $ref: "#/components/responses/Compacted" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/groups/{group}/:deleteHistory:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: deleteGroupHistory
      summary: Delete a group's earlier messages
      x-right: group/write
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/:generateToken:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: generateClientToken
      summary: Make an access token for a client
      x-right: clientConnection/generateToken/action
      parameters:
        - $ref: "#/components/parameters/tokenUser"
        - $ref: "#/components/parameters/tokenRoles"
        - $ref: "#/components/parameters/tokenGroups"
        - $ref: "#/components/parameters/minutesToExpire"
        - $ref: "#/components/parameters/clientType"
      responses:
        "200": { $ref: "#/components/responses/TokenGenerated" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "501": { $ref: "#/components/responses/NotImplemented" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/:transaction:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: sendTransaction
      summary: Send and settle several messages, all or nothing
      description: It needs the right to send to each message's receivers, and `subscription/consume/action` if it settles.
      x-right: "*/send/action"
      parameters:
        - $ref: "#/components/parameters/producer"
      requestBody: { $ref: "#/components/requestBodies/TransactionBody" }
      responses:
        "202": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/groups/{group}/streams/{streamId}/:append:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/streamId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: appendToStream
      summary: Open, continue or end a stream
      description: >
        Parts that are stored already are not published again, so a retry needs no request id. Under a lease, it also needs
        the right `subscription/consume/action`.
      x-right: group/send/action
      parameters:
        - $ref: "#/components/parameters/producer"
      requestBody: { $ref: "#/components/requestBodies/AppendBody" }
      responses:
        "200": { $ref: "#/components/responses/Appended" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/StreamConflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/groups/{group}/streams/{streamId}/:cancel:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/group"
      - $ref: "#/components/parameters/streamId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: cancelStream
      summary: End the group's open streams with this id, and complete their jobs
      description: A retry with the same request id gets the first success.
      x-right: group/send/action
      parameters:
        - $ref: "#/components/parameters/pendingSeconds"
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "202": { description: No such stream is open. The cancel waits for the next one. }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/producers/{name}/:fence:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/producerName"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: fenceProducer
      summary: Start a producer's new epoch, so that its earlier instances can't publish
      x-right: producer/write
      responses:
        "200": { $ref: "#/components/responses/Fenced" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/users/{userId}/:revokeTokens:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/userId"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: revokeTokens
      summary: Revoke a user's access tokens
      description: >-
        Closes the user's sockets whose tokens are older with code 4001, and refuses those tokens from now on. A reliable
        session goes on if its client resumes with a newer token. Other sessions end. A session that has ever been renewed
        gets 4001 whatever its token's age, and any token that is not revoked renews it.
      x-right: user/revokeTokens/action
      parameters:
        - $ref: "#/components/parameters/issuedBefore"
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/producers/{name}/:removeProducer:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/producerName"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: removeProducer
      summary: Remove a producer, which also fences it
      x-right: producer/write
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/subscriptions:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    get:
      operationId: listSubscriptions
      summary: List the durable subscriptions
      x-right: subscription/read
      responses:
        "200": { $ref: "#/components/responses/SubscriptionsListed" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/subscriptions/{subscription}:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/subscriptionInPath"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    put:
      operationId: putSubscription
      summary: Create a durable subscription, or replace its settings
      description: A setting that is left out gets its default, but `paused` is kept. `groups` and `ordered` can't be changed.
      x-right: subscription/write
      requestBody: { $ref: "#/components/requestBodies/SettingsBody" }
      responses:
        "200": { $ref: "#/components/responses/SubscriptionReported" }
        "201": { $ref: "#/components/responses/SubscriptionReported" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/SubscriptionConflict" }
        "410": { $ref: "#/components/responses/Compacted" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
    patch:
      operationId: updateSubscription
      summary: Change some of a subscription's settings
      description: >-
        A setting that is left out stays as it is. `groups` and `ordered` can't be changed. `null` removes the limit
        `deliveriesPerSecond` or `backlogMax`. With a generated client that can't send `null`, use `putSubscription` for that.
      x-right: subscription/write
      requestBody: { $ref: "#/components/requestBodies/ChangesBody" }
      responses:
        "200": { $ref: "#/components/responses/SubscriptionReported" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "409": { $ref: "#/components/responses/SubscriptionConflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
    get:
      operationId: getSubscription
      summary: Get a subscription's settings and counters
      x-right: subscription/read
      responses:
        "200": { $ref: "#/components/responses/SubscriptionReported" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/subscriptions/{subscription}/:deleteSubscription:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/subscriptionInPath"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: deleteSubscription
      summary: Delete a subscription with its backlog and its leases
      x-right: subscription/write
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/subscriptions/{subscription}/:pull:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/subscriptionInPath"
      - $ref: "#/components/parameters/apiVersion"
    post:
      operationId: pullMessages
      summary: Wait for messages, and take a lease on each
      description: >
        It responds as soon as there is a message. It is not repeatable, so the `Repeatability` headers get 400. If its response is
        lost, the leases run out, and the attempts count.
      x-right: subscription/consume/action
      parameters:
        - $ref: "#/components/parameters/pullMax"
        - $ref: "#/components/parameters/pullWait"
        - $ref: "#/components/parameters/pullWorker"
        - $ref: "#/components/parameters/producer"
      responses:
        "200": { $ref: "#/components/responses/Pulled" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "409": { $ref: "#/components/responses/Conflict" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/subscriptions/{subscription}/:settle:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/subscriptionInPath"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: settleDelivery
      summary: End or renew a lease
      description: A retry with the same request id gets the first success.
      x-right: subscription/consume/action
      requestBody: { $ref: "#/components/requestBodies/SettlementBody" }
      responses:
        "204": { $ref: "#/components/responses/Done" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "409": { $ref: "#/components/responses/Conflict" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/subscriptions/{subscription}/messages:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/subscriptionInPath"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    get:
      operationId: listSubscriptionMessages
      summary: List a subscription's messages without leasing them
      x-right: subscription/peek/action
      parameters:
        - $ref: "#/components/parameters/listedState"
        - $ref: "#/components/parameters/messagePageSize"
        - $ref: "#/components/parameters/continuationToken"
      responses:
        "200": { $ref: "#/components/responses/MessagesListed" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "409": { $ref: "#/components/responses/MessagesLost" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/subscriptions/{subscription}/:replay:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/subscriptionInPath"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: replayDeadLetters
      summary: Put dead letters at the end of the subscription
      description: >
        They get new attempts and new keys. After an error, some may have been replayed, and a retry replays the others. A retry
        of a success with the same request id replays nothing.
      x-right: subscription/write
      requestBody: { $ref: "#/components/requestBodies/ReplayBody" }
      responses:
        "200": { $ref: "#/components/responses/Replayed" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "409": { $ref: "#/components/responses/MessagesLost" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/subscriptions/{subscription}/:purge:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/subscriptionInPath"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    post:
      operationId: purgeMessages
      summary: Drop all messages of one state, or some dead letters
      description: The workers stay. A retry of a success with the same request id drops nothing.
      x-right: subscription/write
      parameters:
        - $ref: "#/components/parameters/purgedState"
        - $ref: "#/components/parameters/purgedGroup"
      requestBody: { $ref: "#/components/requestBodies/PurgeBody" }
      responses:
        "200": { $ref: "#/components/responses/Purged" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "412": { $ref: "#/components/responses/TooOld" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "415": { $ref: "#/components/responses/UnsupportedType" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

  /api/hubs/{hub}/audit:
    parameters:
      - $ref: "#/components/parameters/hub"
      - $ref: "#/components/parameters/apiVersion"
      - $ref: "#/components/parameters/requestId"
      - $ref: "#/components/parameters/repeatabilityId"
      - $ref: "#/components/parameters/firstSent"
      - $ref: "#/components/parameters/repeatabilityClient"
    get:
      operationId: getDeliveryAudit
      summary: Check that every message has reached each of its receivers once
      x-right: hub/read
      parameters:
        - $ref: "#/components/parameters/auditedConnection"
      responses:
        "200": { $ref: "#/components/responses/Audited" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NotFound" }
        "412": { $ref: "#/components/responses/TooOld" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }

components:
  securitySchemes:
    token:
      type: http
      scheme: bearer
      bearerFormat: JWT
      description: >
        A token of a configured OpenID Connect provider, or one that is signed with an access key (HS256) and has the URL of
        the request as its `aud`.

  parameters:
    hub:
      name: hub
      in: path
      required: true
      description: The hub. Case does not matter.
      schema: { type: string, pattern: '^[A-Za-z][A-Za-z0-9_`,.\[\]]{0,127}$' }
    group:
      name: group
      in: path
      required: true
      description: The group.
      schema: { $ref: "#/components/schemas/GroupName" }
    userId:
      name: userId
      in: path
      required: true
      description: The user.
      schema: { $ref: "#/components/schemas/Id" }
    connectionId:
      name: connectionId
      in: path
      required: true
      description: The connection.
      schema: { $ref: "#/components/schemas/Id" }
    pendingSeconds:
      name: pendingSeconds
      in: query
      description: >-
        If no such stream is open, cancel the next one that opens within this time. Nothing is kept for a stream that is
        known to be complete or cancelled.
      schema: { type: integer, format: int32, minimum: 0, maximum: 86400, default: 0 }
    permission:
      name: permission
      in: path
      required: true
      description: The permission.
      schema: { type: string, enum: [sendToGroup, joinLeaveGroup] }
    issuedBefore:
      name: issuedBefore
      in: query
      description: >-
        The tokens whose `iat` is before this time, or that have none, are revoked. The default is the gateway's time. It
        may be at most 300 seconds ahead of that.
      schema: { type: string, format: date-time }
    producerName:
      name: name
      in: path
      required: true
      description: The producer. Case matters.
      schema: { type: string, pattern: '^[A-Za-z][A-Za-z0-9_.-]{0,127}$' }
    subscriptionInPath:
      name: subscription
      in: path
      required: true
      description: The subscription. Case matters.
      schema: { $ref: "#/components/schemas/SubscriptionName" }
    streamId:
      name: streamId
      in: path
      required: true
      description: The stream. Up to 256 bytes. Case matters.
      schema: { type: string, minLength: 1, maxLength: 256 }
    pullMax:
      name: max
      in: query
      description: The most messages in the response.
      schema: { type: integer, format: int32, minimum: 1, maximum: 100, default: 1 }
    pullWait:
      name: waitSeconds
      in: query
      description: The longest wait for a message. It is cut to two thirds of `request_timeout_seconds`.
      schema: { type: integer, format: int32, minimum: 1, maximum: 20, default: 20 }
    pullWorker:
      name: worker
      in: query
      description: The name under which operators see the worker's leases. Up to 128 bytes, without control characters.
      schema: { type: string, minLength: 1, maxLength: 128, pattern: '^[^\x00-\x1F\x7F-\x9F]+$' }
    listedState:
      name: state
      in: query
      required: true
      description: The messages to list. A delayed one waits for its next attempt.
      schema: { type: string, enum: [waiting, leased, delayed, dead] }
    purgedState:
      name: state
      in: query
      required: true
      description: The messages to drop. `lost` reads the whole backlog, and drops what is missing or damaged.
      schema: { type: string, enum: [waiting, leased, delayed, dead, lost] }
    purgedGroup:
      name: group
      in: query
      description: >-
        With `state=waiting`, drops only this group's messages. The held ones go at once, and the response counts them.
        The others count as waiting until the subscription reaches them. Later publishes are kept.
      schema: { $ref: "#/components/schemas/GroupName" }
    messagePageSize:
      name: maxpagesize
      in: query
      description: The most messages on one page. A page also ends at about 4 MiB.
      schema: { type: integer, format: int32, minimum: 1, maximum: 1000, default: 100 }
    messageId:
      name: x-webpubsub-metadata-oncewire-message-id
      in: header
      description: >-
        The message id. It belongs to the producer, if one is presented, and otherwise to all REST callers together.
        The same message under a known id is not published again, and another one gets 409.
      schema: { type: string, maxLength: 1024 }
    producer:
      name: x-oncewire-producer
      in: header
      description: The text that `:fence` has returned. Nothing is published or pulled unless it is the producer's current epoch.
      schema: { $ref: "#/components/schemas/ProducerEpoch" }
    auditedConnection:
      name: connectionId
      in: query
      description: Audits only this connection. `published` and `suppressed` are still those of the hub.
      schema: { $ref: "#/components/schemas/Id" }
    apiVersion:
      name: api-version
      in: query
      description: All versions behave the same.
      schema: { type: string, enum: ["2024-12-01", "2024-01-01", "2023-07-01", "2022-11-01", "2021-10-01"] }
    excluded:
      name: excluded
      in: query
      description: Connections to leave out, as `excluded=a&excluded=b`. With brackets, as in `excluded[0]=a`, the request gets 400.
      schema: { type: array, items: { type: string } }
    filter:
      name: filter
      in: query
      description: Only the connections that it selects get the message.
      schema: { $ref: "#/components/schemas/FilterExpression" }
    messageTtlSeconds:
      name: messageTtlSeconds
      in: query
      description: The message is not delivered after this many seconds. 0 means no limit.
      schema: { type: integer, format: int32, minimum: 0, maximum: 300, default: 0 }
    latest:
      name: latest
      in: query
      description: >-
        The message replaces your server's earlier `latest` message to this group, for each connection that has not
        acknowledged that one.
      schema: { type: boolean, default: false }
    rewind:
      name: rewind
      in: query
      description: >
        The earlier messages that the connection gets first: the last so many (at most 1000), those of a time such as `90s`,
        `15m` or `2h`, those after a position, or with `epoch` those since the last restore.
        The group must have history. Without it, the default of the group's rule applies.
      schema: { type: string, pattern: '^([0-9]+[smh]?|epoch|[0-9a-f]{16}\.(0|[1-9][0-9]{0,18})(\.(0|[1-9][0-9]{0,9}))?)$' }
    reason:
      name: reason
      in: query
      description: What the clients are told.
      schema: { type: string }
    targetName:
      name: targetName
      in: query
      required: true
      description: The group that the permission is for.
      schema: { $ref: "#/components/schemas/GroupName" }
    maxpagesize:
      name: maxpagesize
      in: query
      description: The most connections on one page.
      schema: { type: integer, format: int32, minimum: 1, maximum: 200, default: 200 }
    top:
      name: top
      in: query
      description: The most connections on all pages together.
      schema: { type: integer, format: int32, minimum: 1, maximum: 2147483647 }
    historyFrom:
      name: from
      in: query
      description: Reads the messages after this position. `EPOCH.REVISION.PART`, as a job has it, continues after that one message.
      schema: { type: string, pattern: '^[0-9a-f]{16}\.(0|[1-9][0-9]{0,18})(\.(0|[1-9][0-9]{0,9}))?$' }
    historySince:
      name: since
      in: query
      description: Reads the kept messages from this time on.
      schema: { type: string, format: date-time }
    historyLast:
      name: last
      in: query
      description: Reads the last so many messages, and as many older ones as keep transactions and streams whole. A stream counts as one.
      schema: { type: integer, format: int32, minimum: 1, maximum: 2147483647 }
    historyBefore:
      name: before
      in: query
      description: With `last`, lists the messages before this position, such as the `before` of an earlier listing, or a message's `EPOCH.REVISION.PART`.
      schema: { type: string, pattern: '^[0-9a-f]{16}\.(0|[1-9][0-9]{0,18})(\.(0|[1-9][0-9]{0,9}))?$' }
    historyPageSize:
      name: maxpagesize
      in: query
      description: The most messages on one page.
      schema: { type: integer, format: int32, minimum: 1, maximum: 1000, default: 1000 }
    historyTop:
      name: top
      in: query
      description: The most messages on all pages together.
      schema: { type: integer, format: int32, minimum: 1, maximum: 2147483647 }
    continuationToken:
      name: continuationToken
      in: query
      description: Where the page begins. Take it from `nextLink`.
      schema: { type: string, format: continuation-token }
    tokenUser:
      name: userId
      in: query
      description: The client's user. Leave it out for an anonymous token. It may not be empty, have control characters, start or end with white space, or be `.` or `..`.
      schema: { type: string, minLength: 1, pattern: '^[^\x00-\x1F\x7F-\x9F]*$' }
    tokenRoles:
      name: role
      in: query
      description: The client's roles, such as `webpubsub.sendToGroup`.
      schema: { type: array, items: { type: string } }
    tokenGroups:
      name: group
      in: query
      description: The groups that the client joins when it connects.
      schema: { type: array, items: { $ref: "#/components/schemas/GroupName" } }
    minutesToExpire:
      name: minutesToExpire
      in: query
      description: How long the token is valid.
      schema: { type: integer, format: int32, minimum: 1, maximum: 2147483647, default: 60 }
    clientType:
      name: clientType
      in: query
      description: Azure's other types, `MQTT` and `SocketIO`, get 501.
      schema: { type: string, enum: [Default] }
    requestId:
      name: x-ms-client-request-id
      in: header
      description: >-
        Up to 256 ASCII characters. A send, transaction, settlement, cancel, fence, replay, purge or `PATCH` that is retried with the same id
        is executed once.
      schema: { type: string }
    repeatabilityId:
      name: Repeatability-Request-ID
      in: header
      description: Up to 256 ASCII characters. Any change that is retried with it is executed once. Needs `Repeatability-First-Sent`.
      schema: { type: string }
    firstSent:
      name: Repeatability-First-Sent
      in: header
      description: The time of the first attempt, as an HTTP date. Needs `Repeatability-Request-ID`.
      schema: { type: string }
    repeatabilityClient:
      name: Repeatability-Client-ID
      in: header
      description: Keeps this caller's request ids apart from those of others. Needs both other headers.
      schema: { type: string }

  requestBodies:
    MessageBody:
      description: The message, by default up to 1 MiB. Each header `x-webpubsub-metadata-NAME` adds metadata.
      required: true
      content:
        # JSON comes first, because openapi-generator takes the first schema, but labels the body as JSON in any case.
        application/json:
          schema: { description: "Any JSON but `null`, with at most 63 levels." }
        text/plain:
          schema: { type: string }
        application/octet-stream:
          schema: { type: string, format: binary }
    TransactionBody:
      required: true
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Transaction" }
    AppendBody:
      required: true
      content:
        application/json:
          schema: { $ref: "#/components/schemas/StreamAppend" }
    SettlementBody:
      required: true
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Settlement" }
    SettingsBody:
      required: true
      content:
        application/json:
          schema: { $ref: "#/components/schemas/SubscriptionSettings" }
    ChangesBody:
      required: true
      content:
        application/json:
          schema: { $ref: "#/components/schemas/SubscriptionChanges" }
    ReplayBody:
      description: An empty object replays all dead letters.
      required: true
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Replay" }
    PurgeBody:
      description: An empty object drops all messages of the state.
      required: true
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Purge" }
    SelectionBody:
      required: true
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Selection" }

  responses:
    Done:
      description: It has taken effect.
      headers:
        x-oncewire-duplicate: { $ref: "#/components/headers/Duplicate" }
        x-oncewire-position:
          description: The position of a send or transaction whose message history or the retained log keeps.
          schema: { $ref: "#/components/schemas/Position" }
        Repeatability-Result: { $ref: "#/components/headers/RepeatabilityResult" }
    Added:
      description: The connection is in the group. The first three headers come only for a group with history.
      headers:
        x-oncewire-position:
          description: The position at which the connection joined.
          schema: { $ref: "#/components/schemas/Position" }
        x-oncewire-rewound:
          description: The number of earlier messages that it gets.
          schema: { type: integer, format: int64 }
        x-oncewire-complete:
          description: False if some of the messages that were asked for are missing.
          schema: { type: string, enum: ["true", "false"] }
        x-oncewire-duplicate: { $ref: "#/components/headers/Duplicate" }
        Repeatability-Result: { $ref: "#/components/headers/RepeatabilityResult" }
    Found:
      description: The answer is yes.
    Absent:
      description: The answer is no.
    HeadRefused:
      description: The status means the same as for other methods. There is no body.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
    ConnectionsListed:
      description: One page, ordered by connection id.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/GroupMemberPage" }
    PresenceListed:
      description: One page of members, ordered by connection id.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/PresencePage" }
    NoPresenceRule:
      description: The group has no presence rule.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    HistoryRead:
      description: One page of messages, oldest first. It may be empty and still have a `nextLink`.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/HistoryPage" }
    NotKept:
      description: The group has no history rule, and the hub has no log retention.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    Compacted:
      description: The messages after the position are no longer all kept, or it is from another log.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    TokenGenerated:
      description: The token.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/ClientToken" }
    Appended:
      description: The request is stored.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/AppendResult" }
    StreamConflict:
      description: >
        Earlier parts are missing (`Error.Stream.Gap`), the stream has other content (`Error.Stream.Conflict`) or has ended
        (`Error.Stream.Ended`), its lease has ended (`Error.Delivery.Stale`), or the producer is fenced.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/StreamProblem" }
    Fenced:
      description: The producer has a new epoch.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/FenceResult" }
    Audited:
      description: The sums. From `owed` on, a message counts once for each receiver.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/DeliveryAudit" }
    SubscriptionReported:
      description: The subscription.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Subscription" }
    SubscriptionsListed:
      description: All subscriptions of the hub, ordered by name.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/SubscriptionList" }
    Pulled:
      description: The leased messages. The list is empty if the wait has ended without any.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/JobList" }
    MessagesListed:
      description: One page of messages, oldest first.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/QueuedMessagePage" }
    Replayed:
      description: The number of messages. It is 0 for a duplicate, even for that of a repeatable request.
      headers:
        x-oncewire-duplicate: { $ref: "#/components/headers/Duplicate" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/ReplayResult" }
    Purged:
      description: The number of messages. It is 0 for a duplicate, even for that of a repeatable request.
      headers:
        x-oncewire-duplicate: { $ref: "#/components/headers/Duplicate" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/PurgeResult" }
    MessagesLost:
      description: >
        Some of the messages are missing from the store, or damaged (`Error.Subscription.MessagesLost`). `:purge?state=lost` gives
        them up.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    SubscriptionConflict:
      description: The subscription exists with other groups or another `ordered`, or the hub has 1,000 subscriptions.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    Unhealthy:
      description: It takes no work.
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Health" }
    BadRequest:
      description: A name, parameter, header or body is invalid.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    BadRequestOrFilter:
      description: A name, parameter, header or body is invalid. An error about the filter is `application/problem+json`.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
        application/problem+json:
          schema: { $ref: "#/components/schemas/FilterProblem" }
    Unauthorized:
      description: The token is missing or refused.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    Forbidden:
      description: The token lacks the right, or does not open the hub.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    NotFound:
      description: The connection, user, subscription or open stream does not exist.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    Conflict:
      description: >
        A connection would have too many groups or permissions, or the hub too many producers. Or the producer is fenced, a
        lease is not current (`Error.Delivery.Stale`), or another message had this message id.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    TooOld:
      description: The time of the first attempt is outside the window that the hub remembers.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    TooLarge:
      description: The body is larger than `message_bytes_max`.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    UnsupportedType:
      description: The content type, charset or encoding is not supported.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    NotImplemented:
      description: MQTT and Socket.IO clients are not supported.
      headers:
        x-ms-error-code: { $ref: "#/components/headers/ErrorCode" }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Error" }
    TooMany:
      description: >
        The caller's address, as a proxy reports it, has reached `connections_per_address_max`. Or, with `Retry-After`: a
        subscription of the group has reached a limit of its backlog, or there are too many pulls or workers.
      headers:
        Retry-After: { $ref: "#/components/headers/RetryAfter" }
    Unavailable:
      description: The gateway, the hub or the token's issuer is not available now. Retry with the same request id.
      headers:
        Retry-After: { $ref: "#/components/headers/RetryAfter" }

  headers:
    ErrorCode:
      description: The `code` of the error.
      schema: { type: string }
    Duplicate:
      description: The request was executed earlier, or the message was published with its id. Nothing was done.
      schema: { type: string, enum: ["true"] }
    RepeatabilityResult:
      description: Each retry gets this answer.
      schema: { type: string, enum: [accepted] }
    RetryAfter:
      description: Seconds to wait.
      schema: { type: integer, format: int32 }

  schemas:
    Id:
      description: Any text that is not all white space.
      type: string
      minLength: 1
      pattern: '[^\x09-\x0D\x20\x85\xA0\u1680\u2000-\u200A\u2028\u2029\u202F\u205F\u3000]'
    GroupName:
      description: Any text that is not all white space. Its length counts in UTF-16 units.
      type: string
      minLength: 1
      maxLength: 1024
      pattern: '[^\x09-\x0D\x20\x85\xA0\u1680\u2000-\u200A\u2028\u2029\u202F\u205F\u3000]'
    FilterExpression:
      description: An OData expression over `userId`, `connectionId` and `groups`, up to 16 KiB.
      type: string
      format: filter
      example: userId ne 'bob' and 'lobby' in groups
    ProducerEpoch:
      description: A producer's name and epoch, as `NAME@POSITION`.
      type: string
      pattern: '^[A-Za-z][A-Za-z0-9_.-]{0,127}@[0-9a-f]{16}\.(0|[1-9][0-9]{0,18})$'
      example: billing@3f2a9c1e5b7d0864.17
    Position:
      description: A place in a hub's log, as `EPOCH.REVISION`.
      type: string
      pattern: '^[0-9a-f]{16}\.(0|[1-9][0-9]{0,18})$'
      example: 3f2a9c1e5b7d0864.17
    SubscriptionName:
      type: string
      pattern: '^[A-Za-z][A-Za-z0-9_.-]{0,127}$'
    DeliveryId:
      description: >
        Identifies a lease, as `EPOCH.NUMBER.PART.LEASE`. The first three fields are the message's key.
      type: string
      pattern: '^[0-9a-f]{16}\.(0|[1-9][0-9]{0,18})\.(0|[1-9][0-9]{0,3})\.(0|[1-9][0-9]{0,18})$'
      example: 3f2a9c1e5b7d0864.1769860800000017.0.1769860800000021
    MessageKey:
      description: >
        Identifies a message, as `EPOCH.NUMBER.PART`. It is the same in all deliveries of the message, and so can serve as an
        idempotency key.
      type: string
      pattern: '^[0-9a-f]{16}\.(0|[1-9][0-9]{0,18})\.(0|[1-9][0-9]{0,3})$'
      example: 3f2a9c1e5b7d0864.1769860800000017.0
    SettlementReason:
      description: An explanation for operators, of up to 1,024 bytes. It replaces the message's earlier one.
      type: string
      nullable: true
      maxLength: 1024
    Outcome:
      type: string
      enum: [complete, abandon, release, deadLetter, renew]
    Delay:
      description: The seconds until the next delivery. The default is `backoffSeconds` for `abandon`, and 1 for `release`.
      type: integer
      format: int32
      nullable: true
      minimum: 0
      maximum: 43200
    SubscriptionSettings:
      type: object
      required: [groups]
      additionalProperties: false
      properties:
        groups:
          description: Patterns for the groups. `?` and `*` match within a part between dots, and `**` across parts.
          type: array
          minItems: 1
          maxItems: 10
          items: { type: string, format: group-pattern }
        from:
          description: "Where a new subscription starts: now (`new`, the default), at the oldest kept message, or after a position."
          type: string
          pattern: '^(new|first|[0-9a-f]{16}\.(0|[1-9][0-9]{0,18}))$'
        ackWaitSeconds: { type: integer, format: int32, minimum: 1, maximum: 43200, description: How long a lease lasts. The default is 30. }
        deliveriesMax: { type: integer, format: int32, minimum: 1, maximum: 100, description: The attempts before a message is dead. The default is 10. }
        backoffSeconds:
          description: The delay after each failed attempt. The last one repeats. The default is 1, 5 and 30.
          type: array
          x-nullable: true
          maxItems: 100
          items: { type: integer, format: int32, minimum: 0, maximum: 43200 }
        outstandingMax:
          description: >
            The most leases, by default 100. With 1, and without `ordered`, a delayed message counts too, so that all messages are
            processed in order.
          type: integer
          format: int32
          minimum: 1
          maximum: 1000
        deliveriesPerSecond:
          description: >
            The limit on new leases for all workers together, retries included. They are spread evenly: a quiet time saves up at most
            a tenth of a second's worth, or one lease. `null`, the default, means no limit.
          type: number
          format: double
          nullable: true
          x-omitempty: true
          minimum: 0
          exclusiveMinimum: true
        retentionSeconds:
          description: >
            The age at which a message dies, and how long a dead letter is kept. The default is 604800, a week. A lower value holds
            only for later messages.
          type: integer
          format: int32
          minimum: 60
          maximum: 2592000
        backlogMax:
          description: The number of messages, without dead letters, at which publishes to `groups` get 429. `null`, the default, means no limit.
          type: integer
          format: int64
          nullable: true
          x-omitempty: true
          minimum: 1
        backlogBytesMax:
          description: >
            The size of the messages, with dead letters, at which publishes to `groups` get 429. It may be at most a quarter of the
            store. The default is 1 GiB, or a quarter of the space that other data leaves if that is less.
          type: integer
          format: int64
          minimum: 1
        delaySeconds:
          description: >
            A message is due this long after its publish or replay, and counts as waiting until then. It must be below
            `retentionSeconds`. The default is 0. A change applies to all waiting messages.
          type: integer
          format: int32
          minimum: 0
          maximum: 2591999
        paused:
          description: No lease is given. Current leases, publishing and retention go on. A `PUT` without it keeps it, and it is false at first.
          type: boolean
        ordered:
          description: One message of each group is leased at a time, in order. The default is false. It can't be changed later.
          type: boolean
    SubscriptionChanges:
      description: The settings to change. `SubscriptionSettings` describes them.
      type: object
      additionalProperties: false
      properties:
        groups: { type: array, x-nullable: true, minItems: 1, maxItems: 10, items: { type: string, format: group-pattern } }
        ackWaitSeconds: { type: integer, format: int32, minimum: 1, maximum: 43200 }
        deliveriesMax: { type: integer, format: int32, minimum: 1, maximum: 100 }
        backoffSeconds: { type: array, x-nullable: true, maxItems: 100, items: { type: integer, format: int32, minimum: 0, maximum: 43200 } }
        outstandingMax: { type: integer, format: int32, minimum: 1, maximum: 1000 }
        deliveriesPerSecond: { type: number, format: double, nullable: true, x-omitempty: true, minimum: 0, exclusiveMinimum: true }
        retentionSeconds: { type: integer, format: int32, minimum: 60, maximum: 2592000 }
        backlogMax: { type: integer, format: int64, nullable: true, x-omitempty: true, minimum: 1 }
        backlogBytesMax: { type: integer, format: int64, minimum: 1 }
        delaySeconds: { type: integer, format: int32, minimum: 0, maximum: 2591999 }
        paused: { type: boolean }
        ordered: { type: boolean }
    Subscription:
      type: object
      required:
        [name, groups, ackWaitSeconds, deliveriesMax, backoffSeconds, outstandingMax, retentionSeconds, backlogBytesMax, delaySeconds,
         paused, ordered, position, waiting, held, outstanding, leased, delayed, dead, lost, oldestWaitingSeconds, stalled,
         dueRetries, oldestDueSeconds, completed, redelivered, released, deadLettered, replayed, skipped, workers, backlogBytes]
      properties:
        name: { type: string }
        groups: { type: array, items: { type: string } }
        ackWaitSeconds: { type: integer, format: int32 }
        deliveriesMax: { type: integer, format: int32 }
        backoffSeconds: { type: array, items: { type: integer, format: int32 } }
        outstandingMax: { type: integer, format: int32 }
        deliveriesPerSecond: { type: number, format: double }
        retentionSeconds: { type: integer, format: int32 }
        backlogMax: { type: integer, format: int64 }
        backlogBytesMax: { type: integer, format: int64 }
        delaySeconds: { type: integer, format: int32 }
        paused: { type: boolean }
        ordered: { type: boolean }
        position: { $ref: "#/components/schemas/Position" }
        waiting: { type: integer, format: int64, description: Messages that no worker has had yet. }
        held: { type: integer, format: int64, description: "Waiting messages that `ordered` has set aside, because their groups were busy." }
        outstanding: { type: integer, format: int64, description: The sum of `leased` and `delayed`. }
        leased: { type: integer, format: int64, description: Messages that a worker has now. }
        delayed: { type: integer, format: int64, description: Messages that wait for their next attempt. }
        dead: { type: integer, format: int64, description: Dead letters that the subscription has now. }
        lost: { type: integer, format: int64, description: "Messages, in any of those states, that were found missing from the store, or damaged." }
        oldestWaitingSeconds: { type: integer, format: int64, description: "The age of the oldest waiting message, or 0 if none waits." }
        dueRetries: { type: integer, format: int64, description: The delayed messages whose backoff or release delay is over. }
        oldestDueSeconds: { type: integer, format: int64, description: "The longest time for which a waiting or delayed message has been due, or 0 if none is." }
        stalled: { type: boolean, description: "No further message is started, because too many are held, delayed or dead, or held ones fill the backlog. Held messages don't stall it while all workers are busy, or wait for `deliveriesPerSecond`." }
        blockingGroup: { type: string, description: "If held messages stall it: the group with the most." }
        completed: { type: integer, format: int64 }
        redelivered: { type: integer, format: int64, description: Attempts after a message's first. }
        released: { type: integer, format: int64, description: "Leases that a worker released, which count as no attempt." }
        deadLettered: { type: integer, format: int64, description: All messages that have died. }
        replayed: { type: integer, format: int64, description: Dead letters that were replayed. }
        skipped: { type: integer, format: int64, description: "Messages that were purged, given up as lost, or dead for `retentionSeconds`." }
        workers: { type: integer, format: int64, description: Subscribed sockets and waiting pulls. }
        backlogBytes: { type: integer, format: int64, description: The size of the messages in all states and of their reasons. }
    TransactionMessage:
      description: A message. It needs exactly one of `group`, `user`, `connection` and `all`.
      type: object
      additionalProperties: false
      properties:
        group: { $ref: "#/components/schemas/GroupName" }
        user: { $ref: "#/components/schemas/Id" }
        connection: { $ref: "#/components/schemas/Id" }
        all: { type: boolean, enum: [true], description: Sends to all connections. }
        dataType: { type: string, enum: [json, text, binary, protobuf], description: The default is `json`. }
        data: { description: "By `dataType`: any JSON but `null`, a string, or base64. Required unless there is `metadata`." }
        metadata:
          description: A message with a known `oncewire-message-id` is left out. If its content differs, the transaction gets 409.
          type: object
          x-nullable: true
          additionalProperties: { type: string }
        ttlSeconds: { type: integer, format: int32, minimum: 0, maximum: 300, description: "The message is not delivered after this time. 0, the default, means no limit." }
    Transaction:
      description: It needs at least one message or settlement.
      type: object
      additionalProperties: false
      properties:
        messages: { type: array, nullable: true, maxItems: 100, items: { $ref: "#/components/schemas/TransactionMessage" } }
        settle:
          type: array
          nullable: true
          maxItems: 100
          items: { $ref: "#/components/schemas/TransactionSettlement" }
        separate:
          type: boolean
          nullable: true
          description: >-
            True if the messages only share this request to save time. History and job queues then treat them as separate
            messages. If a job queue has no room for all of them, the response is 413, and none is published.
    TransactionSettlement:
      type: object
      required: [subscription, delivery, outcome]
      additionalProperties: false
      properties:
        subscription: { $ref: "#/components/schemas/SubscriptionName" }
        delivery: { $ref: "#/components/schemas/DeliveryId" }
        outcome: { $ref: "#/components/schemas/Outcome" }
        delaySeconds: { $ref: "#/components/schemas/Delay" }
        reason: { $ref: "#/components/schemas/SettlementReason" }
    StreamAppend:
      description: Without parts and without an end, it is a keepalive.
      type: object
      additionalProperties: false
      properties:
        from: { type: integer, format: int64, nullable: true, minimum: 1, description: "The number of the first of `parts`, which need it. 1 opens the stream." }
        parts:
          type: array
          nullable: true
          maxItems: 25000
          items: { $ref: "#/components/schemas/StreamPart" }
        end: { type: boolean, nullable: true, description: Completes the stream after the parts. }
        error: { $ref: "#/components/schemas/StreamAbort" }
        idleTimeoutMs: { type: integer, format: int32, nullable: true, minimum: 1000, maximum: 3600000, description: Set by the request that opens the stream. The default is 300000. }
        metadata: { type: object, nullable: true, additionalProperties: { type: string }, description: "Set likewise, for all of the stream's messages." }
        subscription: { type: string, nullable: true, description: "With `delivery`, the lease under which the stream is written. Repeat both in every append." }
        delivery: { type: string, nullable: true }
    StreamPart:
      type: object
      required: [data]
      additionalProperties: false
      properties:
        dataType: { type: string, enum: [json, text, binary, protobuf], description: The default is `json`. }
        data: { description: "By `dataType`: any JSON but `null`, a string, or base64." }
    StreamAbort:
      description: Aborts the stream after the parts, instead of `end`. Each text is cut to 1,024 bytes.
      type: object
      nullable: true
      required: [message]
      additionalProperties: false
      properties:
        message: { type: string }
        userErrorCode: { type: string, nullable: true }
    Settlement:
      type: object
      required: [delivery, outcome]
      additionalProperties: false
      properties:
        delivery: { $ref: "#/components/schemas/DeliveryId" }
        outcome: { $ref: "#/components/schemas/Outcome" }
        delaySeconds: { $ref: "#/components/schemas/Delay" }
        reason: { $ref: "#/components/schemas/SettlementReason" }
    Replay:
      type: object
      additionalProperties: false
      properties:
        keys:
          description: The dead letters to replay. Without it, all are. A key that is not that of a dead letter is skipped.
          type: array
          x-nullable: true
          items: { $ref: "#/components/schemas/MessageKey" }
    Purge:
      type: object
      additionalProperties: false
      properties:
        keys:
          description: With `state=dead`, the dead letters to drop. Without it, all are. A key that is not that of a dead letter is skipped.
          type: array
          x-nullable: true
          items: { $ref: "#/components/schemas/MessageKey" }
    Selection:
      type: object
      required: [groups]
      properties:
        groups: { type: array, minItems: 1, maxItems: 20000, items: { $ref: "#/components/schemas/GroupName" } }
        filter: { type: string, format: filter, nullable: true, description: Without it all connections are selected. }
    GroupMemberPage:
      type: object
      required: [value]
      properties:
        value:
          type: array
          items: { $ref: "#/components/schemas/GroupMember" }
        nextLink: { type: string, description: The URL of the next page. The last page has none. }
    GroupMember:
      type: object
      required: [connectionId]
      properties:
        connectionId: { type: string }
        userId: { type: string }
    PresencePage:
      type: object
      required: [value]
      properties:
        value:
          type: array
          items: { $ref: "#/components/schemas/PresenceMember" }
        nextLink: { type: string, description: The URL of the next page. The last page has none. }
    PresenceMember:
      type: object
      required: [connectionId, away, metadata]
      properties:
        connectionId: { type: string }
        userId: { type: string }
        away: { type: boolean, description: "True after 5 s without a socket, or 7 s without an answer to a ping." }
        metadata: { type: object, additionalProperties: { type: string }, description: The state that the client has set when it joined. }
    HistoryPage:
      type: object
      required: [value, first, end]
      properties:
        value:
          type: array
          items: { $ref: "#/components/schemas/HistoryMessage" }
        first: { type: string, description: The position right before the oldest kept message. }
        end: { type: string, description: "The position up to which the pages reach, unless `top` ends them earlier." }
        before: { type: string, description: "With `last`: the `before` of the next older listing. The last page lacks it if nothing older is kept." }
        complete: { type: boolean, description: "False if the page has passed damaged records, which may have had messages of the group. Otherwise absent." }
        nextLink: { type: string, description: The URL of the next page. The last page has none. }
    HistoryMessage:
      type: object
      required: [revision, time, dataType, data]
      properties:
        revision: { type: integer, format: int64, description: The messages of one transaction or batch of stream parts share it. }
        part: { type: integer, format: int64, description: The message's index among those that share its revision. Left out if 0. }
        time: { type: string, format: date-time }
        fromUserId: { type: string }
        dataType: { type: string, enum: [json, text, binary, protobuf] }
        data: { description: "By `dataType`: any JSON, a string, or base64." }
        metadata: { type: object, additionalProperties: { type: string } }
        stream: { type: object, additionalProperties: true, description: "For a part of a stream, as clients receive it. `parts` is the number of joined text parts, if above 1. `lease` tells jobs and their attempts apart." }
    JobList:
      type: object
      required: [value]
      properties:
        value:
          type: array
          items: { $ref: "#/components/schemas/Job" }
    Job:
      type: object
      required: [delivery, group, revision, time, dataType, data]
      properties:
        delivery: { $ref: "#/components/schemas/Delivery" }
        group: { type: string }
        revision: { type: integer, format: int64 }
        part: { type: integer, format: int64 }
        position:
          description: >-
            Where the message was published, as `EPOCH.REVISION.PART`. A rewind from it brings exactly the
            group's later messages. Absent if the message was replayed, or published in an earlier epoch.
          type: string
          pattern: '^[0-9a-f]{16}\.[0-9]+\.[0-9]+$'
          example: 3f2a9c1e5b7d0864.17.0
        time: { type: string, format: date-time, description: When the message was published. }
        fromUserId: { type: string }
        dataType: { type: string, enum: [json, text, binary, protobuf] }
        data: { description: "By `dataType`: any JSON, a string, or base64." }
        metadata: { type: object, additionalProperties: { type: string } }
    Delivery:
      type: object
      required: [id, subscription, attempt, waitSeconds]
      properties:
        id: { $ref: "#/components/schemas/DeliveryId" }
        subscription: { type: string }
        attempt: { type: integer, format: int32, description: 1 for the message's first delivery. }
        waitSeconds: { type: integer, format: int32, description: How long the lease lasts unless it is renewed. }
    QueuedMessagePage:
      type: object
      required: [value]
      properties:
        value:
          type: array
          items: { $ref: "#/components/schemas/QueuedMessage" }
        nextLink: { type: string, description: The URL of the next page. The last page has none. }
    QueuedMessage:
      type: object
      required: [key, ageSeconds, attempts, group, revision, time, dataType, data]
      properties:
        key: { $ref: "#/components/schemas/MessageKey" }
        ageSeconds: { type: integer, format: int64, description: The time since the message was published or replayed. }
        attempts: { type: integer, format: int32, description: Its deliveries so far. }
        reason: { type: string, description: The last reason that a settlement has given. }
        cause: { type: string, enum: [deadLetter, deliveriesMax, retention], description: Why a dead letter has died. }
        diedAt: { type: string, format: date-time }
        worker: { type: string, description: "For a lease, the name that its worker has given." }
        connectionId: { type: string, description: "For a lease, its worker's connection, unless that is a pull." }
        until: { type: string, format: date-time, description: When the lease or the delay ends. }
        group: { type: string }
        revision: { type: integer, format: int64 }
        part: { type: integer, format: int64 }
        time: { type: string, format: date-time, description: When the message was published or replayed. }
        fromUserId: { type: string }
        dataType: { type: string, enum: [json, text, binary, protobuf] }
        data: { description: "By `dataType`: any JSON, a string, or base64." }
        metadata: { type: object, additionalProperties: { type: string } }
    StreamProblem:
      allOf:
        - $ref: "#/components/schemas/Error"
        - type: object
          properties:
            expected: { type: integer, format: int64, description: The number of the stream's next part. }
            endOfStream: { type: boolean, description: "True if the stream has ended. Without `error`, it is complete." }
            error: { $ref: "#/components/schemas/StreamError" }
    StreamError:
      type: object
      required: [name, message]
      properties:
        name: { type: string, example: Cancelled }
        message: { type: string }
        userErrorCode: { type: string }
    ClientToken:
      type: object
      required: [token]
      properties:
        token: { type: string }
    AppendResult:
      type: object
      required: [expected]
      properties:
        expected: { type: integer, format: int64, description: The number of the stream's next part. }
    FenceResult:
      type: object
      required: [producer]
      properties:
        producer: { $ref: "#/components/schemas/ProducerEpoch" }
    DeliveryAudit:
      type: object
      required: [published, suppressed, owed, delivered, acknowledged, expired, waiting, endedUnacknowledged, balanced]
      properties:
        published: { type: integer, format: int64, description: Messages that clients and the application have published. }
        suppressed: { type: integer, format: int64, description: Requests that were recognized as duplicates. }
        owed: { type: integer, format: int64, description: Messages that were addressed to a session. }
        delivered: { type: integer, format: int64, description: Messages that entered a session's outbox. }
        acknowledged: { type: integer, format: int64, description: "Messages that were acknowledged, or sent to a client that is not reliable." }
        expired: { type: integer, format: int64, description: Messages whose time to live passed before they were sent. }
        waiting: { type: integer, format: int64, description: Messages that are still in an outbox. }
        endedUnacknowledged: { type: integer, format: int64, description: Messages that were in an outbox when its session ended. }
        balanced: { type: boolean, description: "For each session, `owed` equals `delivered`, which equals the sum of the last four." }
    SubscriptionList:
      type: object
      required: [value]
      properties:
        value: { type: array, items: { $ref: "#/components/schemas/Subscription" } }
    ReplayResult:
      type: object
      required: [replayed]
      properties:
        replayed: { type: integer, format: int64 }
    PurgeResult:
      type: object
      required: [purged]
      properties:
        purged: { type: integer, format: int64 }
    Health:
      type: object
      required: [status]
      properties:
        status: { type: string, example: starting }
    Error:
      type: object
      required: [code, message, target]
      properties:
        code: { type: string, example: Error.BadRequest }
        message: { type: string, description: For people. It may change. }
        target: { type: string, description: What the error is about. }
        details: { type: array, items: { type: object } }
        first: { type: string, description: "With `Error.History.Compacted`: the position right before the oldest kept message." }
    FilterProblem:
      type: object
      required: [code, message, target, errors, title, status]
      properties:
        code: { type: string, enum: [Error.BadRequest] }
        message: { type: string, description: For people. It may change. }
        target: { type: string, enum: [filter] }
        errors:
          type: object
          required: [filter]
          properties:
            filter: { type: array, items: { type: string }, description: The message again. }
        title: { type: string }
        status: { type: integer, format: int32, enum: [400] }
        type: { type: string, nullable: true, description: Always null. }
        detail: { type: string, nullable: true, description: Always null. }
        instance: { type: string, nullable: true, description: Always null. }
        extensions: { type: object, description: Always empty. }
