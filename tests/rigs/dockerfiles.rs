//! The Dockerfiles of Django and Node.js, with base images that are made of this host's own programs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use crate::install::system_python_packages;
use crate::support::cluster::COMMAND_TIMEOUT;
use crate::support::images::{Layer, Layout, fly_toml};
use crate::support::process::{program, run};
use crate::support::rig::{Host, Rig};

const PATH: &str = "PATH=/usr/local/bin:/usr/bin:/bin";

const DJANGO_DOCKERFILE: &str = r#"ARG PYTHON_VERSION=3-slim
FROM python:${PYTHON_VERSION}
ENV PYTHONDONTWRITEBYTECODE 1
ENV PYTHONUNBUFFERED 1
RUN mkdir -p /code
WORKDIR /code
COPY requirements.txt /tmp/requirements.txt
RUN set -ex && pip install --upgrade pip && pip install -r /tmp/requirements.txt && rm -rf /root/.cache/
COPY . /code
RUN python manage.py collectstatic --noinput
EXPOSE 8080
CMD ["gunicorn","--bind",":8080","--workers","1","shop:application"]
"#;
const DJANGO_APP: &str = "import os
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = 'x', ['*'], 'urls'
INSTALLED_APPS, STATIC_URL, STATIC_ROOT, STATICFILES_DIRS = ['django.contrib.staticfiles'], 'static/', 'static', ['assets']
os.environ['DJANGO_SETTINGS_MODULE'] = 'shop'
from django.core.wsgi import get_wsgi_application
application = get_wsgi_application()";
const DJANGO_URLS: &str = "import os, django.http, django.urls
urlpatterns = [django.urls.path('', lambda _: django.http.HttpResponse('django ' + os.environ['FLY_REGION']))]";

const NODE_DOCKERFILE: &str = r#"# syntax = docker/dockerfile:1
ARG NODE_VERSION=0
FROM node:${NODE_VERSION}-slim AS base
LABEL fly_launch_runtime="Node.js"
WORKDIR /app
ENV NODE_ENV="production"
FROM base AS build
RUN apt-get update -qq && apt-get install --no-install-recommends -y build-essential node-gyp pkg-config
COPY package-lock.json package.json ./
RUN npm ci
COPY . .
FROM base
COPY --from=build /app /app
EXPOSE 8080
CMD [ "npm", "run", "start" ]
"#;

fn real(name: &str) -> PathBuf {
    program(name).unwrap().canonicalize().unwrap()
}

/// Gives Buildah on the laptop a base image.
fn add_base(laptop: &Host, name: &str, layer: Layer, variables: &[&str]) {
    let env = [&[PATH], variables].concat();
    Layout::new(laptop.path("/root/base")).add(
        "1",
        json!({"Env": env}),
        &[&Layer::busybox().bytes(), &layer.bytes()],
    );
    laptop
        .sh(&format!(
            "buildah tag $(buildah pull -q oci:/root/base:1) localhost/{name} docker.io/library/{name}"
        ))
        .expect_success();
}

/// Makes `python:3-slim`, whose `pip` can install these packages.
pub(crate) fn add_python(laptop: &Host, packages: &[&str]) {
    let venv = system_python_packages(&["pip"], &laptop.path("/root/venv")).unwrap();
    let mut download = Command::new(&venv);
    download.args(["-m", "pip", "download", "-q", "pip"]).args(packages).arg("-d");
    run(download.arg(laptop.path("/root/wheels")), COMMAND_TIMEOUT).expect_success();
    let python = venv.canonicalize().unwrap();
    let library = Path::new("/usr/lib").join(python.file_name().unwrap());
    let mut layer =
        Layer::new().installed(&[&python, &library]).symlink("usr/bin/python", python.to_str().unwrap());
    for wheel in fs::read_dir(laptop.path("/root/wheels")).unwrap().map(Result::unwrap) {
        layer =
            layer.file(&format!("wheels/{}", wheel.file_name().display()), fs::read(wheel.path()).unwrap());
    }
    let layer = layer.program("usr/bin/pip", "#!/bin/sh\nexec python $(echo /wheels/pip-*.whl)/pip \"$@\"");
    let pip = ["PIP_NO_INDEX=1", "PIP_FIND_LINKS=/wheels", "PIP_BREAK_SYSTEM_PACKAGES=1", "PIP_NO_COMPILE=0"];
    add_base(laptop, "python:3-slim", layer, &pip);
}

fn write_django(laptop: &Host) {
    add_python(laptop, &["django==5.2.*", "gunicorn==23.*"]);
    let manage = "import shop, sys, django.core.management as m\nm.execute_from_command_line(sys.argv)";
    let config = fly_toml("django", "[[statics]]\nguest_path = \"/code/static\"\nurl_prefix = \"/static/\"");
    for (name, text) in [
        ("Dockerfile", DJANGO_DOCKERFILE),
        ("shop.py", DJANGO_APP),
        ("urls.py", DJANGO_URLS),
        ("manage.py", manage),
        ("requirements.txt", "django\ngunicorn"),
        ("assets/site.css", "body{}"),
        ("fly.toml", &config),
    ] {
        laptop.write(&format!("/home/django/{name}"), text);
    }
}

fn write_node(laptop: &Host) {
    let node = real("node");
    let npm = real("npm");
    // Debian keeps the modules of npm beside it.
    let modules = npm.ancestors().nth(3).unwrap();
    let layer = Layer::new().installed(&[&node, modules]).on_path("npm", &npm);
    let layer = layer.on_path("node", &node).symlink("usr/bin/env", "/bin/busybox");
    add_base(
        laptop,
        "node:20-slim",
        layer.program("usr/bin/apt-get", "#!/bin/sh"),
        &["npm_config_audit=false", "npm_config_update_notifier=false"],
    );
    let server = "require('http').createServer((_, r) => r.end(`${process.env.NODE_ENV} ${process.env.FLY_REGION}`)).listen(8080)";
    for (name, text) in [
        ("Dockerfile", NODE_DOCKERFILE),
        ("server.js", server),
        ("package.json", r#"{"name": "web", "scripts": {"start": "node server.js"}}"#),
        ("package-lock.json", r#"{"name": "web", "lockfileVersion": 3, "packages": {"": {"name": "web"}}}"#),
        ("fly.toml", &fly_toml("node", "[build.args]\nNODE_VERSION = \"1\"")),
    ] {
        laptop.write(&format!("/home/node/{name}"), text);
    }
}

#[test]
fn dockerfiles_of_django_and_node_are_built_on_a_laptop_and_run_on_three_servers() {
    require!(root);
    require!("busybox", "buildah", "node", "npm");
    let rig = Rig::new();
    let (laptop, servers) = rig.cluster(["iad", "lhr", "nrt"], "");
    laptop.sh("echo BUILDAH_ISOLATION=chroot | sed 's/^/\\n/' >> /root/profile").expect_success();
    write_django(&laptop);
    write_node(&laptop);
    laptop.sh("cd /home/django; skein deploy --regions iad,lhr,nrt").expect_success();
    laptop
        .sh("cd /home/node; skein deploy --regions iad,lhr,nrt --build-arg NODE_VERSION=20")
        .expect_success();
    for server in &servers {
        laptop.expect_page(server, "django", "/", &format!("django {}", server.name));
        laptop.expect_page(server, "django", "/static/site.css", "body{}");
        laptop.expect_page(server, "node", "/", &format!("production {}", server.name));
    }
    laptop.write("/home/node/Dockerfile", "FROM node:20-slim\nRUN false");
    let error = laptop.sh("cd /home/node; skein deploy").refused();
    assert!(error.contains("the build failed"), "{error}");
    laptop.expect_page(&servers[0], "node", "/", "production iad");
}
