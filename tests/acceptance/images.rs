//! PostgreSQL, Django and Node.js in images whose bases are made of this host's own programs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use crate::install::python_packages;
use crate::support::cluster::COMMAND_TIMEOUT;
use crate::support::images::{Layer, Layout, fly_toml};
use crate::support::postgres::add_postgres;
use crate::support::process::{program, run};
use crate::support::rig::{Host, Rig};
use crate::support::{TIMEOUT, eventually};

const MIRROR: &str = "[registry_mirrors]\n\"docker.io\" = \"http://10.66.0.100:5000\"";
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
    let venv = python_packages(&["pip"], &laptop.path("/root/venv")).unwrap();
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
    let layer = Layer::new().installed(&[&node, modules]).symlink("usr/local/bin/npm", npm.to_str().unwrap());
    let layer =
        layer.symlink("usr/local/bin/node", node.to_str().unwrap()).symlink("usr/bin/env", "/bin/busybox");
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

#[test]
fn server_that_joins_later_gets_images_without_the_laptop_and_the_registry() {
    require!(root);
    require!("busybox");
    let rig = Rig::new();
    let (mut laptop, [iad, mut lhr, nrt]) = rig.cluster(["iad", "lhr", "nrt"], MIRROR);
    let serve =
        "mkdir -p /tmp/www; echo $WORD $FLY_REGION > /tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www";
    let process = json!({"Env": ["WORD=pulled"], "Cmd": ["sh", "-c", serve]});
    Layout::new(laptop.path("/root/hub")).add("latest", process, &[&Layer::busybox().bytes()]);
    laptop.write("/root/registry.py", include_str!("../support/registry.py"));
    laptop.daemon("registry", "python3 /root/registry.py /root/hub 10.66.0.100 5000");
    laptop.write("/home/pulled/fly.toml", fly_toml("pulled", "[build]\nimage = \"site\""));
    laptop.write("/home/folder/fly.toml", fly_toml("folder", ""));
    laptop.write(
        "/home/folder/Procfile",
        "web: echo folder $FLY_REGION > index.html; exec python3 -m http.server 8080",
    );
    for app in ["folder", "pulled"] {
        laptop.sh(&format!("cd /home/{app}; skein deploy --regions iad,lhr,nrt")).expect_success();
        for server in [&iad, &lhr, &nrt] {
            laptop.expect_page(server, app, "/", &format!("{app} {}", server.name));
        }
    }
    let pulls = fs::read_to_string(laptop.path("/var/log/registry")).unwrap();
    assert_eq!((pulls.matches("/manifests/").count(), pulls.matches("/blobs/").count()), (1, 2), "{pulls}");

    iad.write("/root/profile", fs::read(laptop.path("/root/profile")).unwrap());
    laptop.power_off();
    let syd = rig.host("syd", 40);
    syd.join(&iad.sh("skein node token").expect_success(), MIRROR);
    for app in ["folder", "pulled"] {
        let config = &iad.json(&format!("skein machines list -a {app} --json"))[0]["config"];
        iad.write("/root/body", json!({"region": "syd", "config": config}).to_string());
        iad.sh(&format!("curl -sSf -H \"authorization: Bearer $SKEIN_API_TOKEN\" -d @/root/body $SKEIN_API_URL/v1/apps/{app}/machines")).expect_success();
        iad.expect_page(&syd, app, "/", &format!("{app} syd"));
    }
    lhr.power_off();
    rig.power_on(&mut lhr);
    lhr.start_node();
    iad.expect_page(&lhr, "pulled", "/", "pulled lhr");
}

#[test]
fn lost_copy_of_an_image_is_made_again() {
    require!(root);
    let rig = Rig::new();
    let (laptop, mut servers) = rig.cluster(["iad", "lhr", "nrt"], "");
    Layout::new(laptop.path("/root/image")).add(
        "1",
        json!({"Cmd": ["x"]}),
        &[&Layer::new().file("x", "x").bytes()],
    );
    laptop
        .sh("skein apps create kept; skein machines run -a kept -r iad --skip-start --image oci:/root/image")
        .expect_success();
    let holders = || laptop.json("skein images list -a kept --json")[0]["nodes"].as_array().unwrap().clone();
    let first = holders();
    assert_eq!(first.len(), 2, "{first:?}");
    servers[1..]
        .iter_mut()
        .find(|server| first.contains(&json!(format!("{}-1", server.name))))
        .unwrap()
        .power_off();
    eventually("the third server has a copy", TIMEOUT * 2, || {
        if holders().iter().any(|node| !first.contains(node)) { Ok(()) } else { Err(holders()) }
    });
}

#[test]
fn postgresql_switches_its_user_and_keeps_its_data_over_a_deploy() {
    require!(root);
    require!("busybox", "psql");
    let rig = Rig::new();
    let (laptop, _servers) = rig.cluster(["iad"], "");
    laptop.write("/home/db/fly.toml", "app = \"db\"\n[mounts]\nsource = \"data\"\ndestination = \"/data\"");
    let query = |sql: &str| {
        let id = &laptop.json("skein machines list -a db --json")[0]["id"];
        eventually("PostgreSQL answers", TIMEOUT, || {
            let result = laptop.sh(&format!("skein machines exec {id} -- psql -U postgres -qAtc '{sql}'"));
            if result.status.success() { Ok(result.stdout) } else { Err(result) }
        })
    };
    for (version, rows) in [("1", "1\n"), ("2", "1\n2\n")] {
        add_postgres(&laptop, version);
        laptop
            .sh(&format!("cd /home/db; skein deploy --image oci:/root/postgres:{version}"))
            .expect_success();
        assert_eq!(
            query(&format!(
                "create table if not exists t (n int); insert into t values ({version}); table t"
            )),
            rows
        );
    }
}
